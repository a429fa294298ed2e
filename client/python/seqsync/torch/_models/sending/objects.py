"""Finds the objects whose attributes are the state of a model.

A script may pass values of its own batch through them:

    block.attn.processor.mask = batch["mask"]
    lora.strength = batch["strength"]   # a module beside the model, which has replaced a `forward`
"""

from __future__ import annotations

import abc
import argparse
import functools
import sys
import types
import typing
from collections import deque
from collections.abc import Iterator
from typing import Any

from torch import nn

from seqsync import _packages
from seqsync.torch._core import containers
from seqsync.torch._models.sending.values import CONTAINERS

_OF_EVERY_MODULE = frozenset(vars(nn.Module())) - {"training"}

_PROCESS_PACKAGES = _packages.PROCESS_OBJECTS | sys.stdlib_module_names
_PLAIN_BASES = object, abc.ABC, typing.Generic, types.SimpleNamespace, argparse.Namespace
_FUNCTIONS = types.FunctionType, types.MethodType, functools.partial
DEPTH_MAX = 3  # attributes and items between a module and an object


def holders_of(model: nn.Module) -> dict[str, object]:
    """Returns the modules of `model`, and the objects and modules that they refer to, by path."""
    found: dict[str, object] = dict(model.named_modules())
    seen = set(map(id, found.values()))
    pending = deque((path, x, 0) for path, x in found.items())
    while pending:
        path, parent, depth = pending.popleft()
        for name, value in _references(parent):
            if id(value) in seen:
                continue
            kind: Any = type(value)
            place = f"{path}.{name}"
            if issubclass(kind, nn.Module):
                outside = {k: x for k, x in value.named_modules(prefix=place) if id(x) not in seen}
                seen.update(map(id, outside.values()))
                found.update(outside)
                pending.extend((k, x, 0) for k, x in outside.items())
            elif depth < DEPTH_MAX and (is_plain(kind) or issubclass(kind, CONTAINERS)):
                seen.add(id(value))
                if is_plain(kind) and containers.has_dict(value):
                    found[place] = value
                if depth + 1 < DEPTH_MAX:
                    pending.append((place, value, depth + 1))
    return found


def attribute_names(holder: object) -> list[str]:
    """Returns the names of the attributes that belong neither to PyTorch nor to seqsync."""
    names = vars(holder).keys() - _OF_EVERY_MODULE
    return sorted(name for name in names if not name.startswith("_seqsync"))


def children(parent: Any) -> list[tuple[object, Any]]:
    """Returns the items or the attributes of `parent`. A lazy table is not asked to load itself."""
    if isinstance(parent, dict):
        return list(dict.items(parent))
    if isinstance(parent, CONTAINERS):
        return list(enumerate(list(parent)))
    if isinstance(parent, nn.Module):
        return [(name, vars(parent)[name]) for name in attribute_names(parent)]
    return list(containers.attributes_of(parent).items())


def _references(parent: object) -> Iterator[tuple[object, Any]]:
    """Yields the children of `parent` that may hold more. A function gives its bound modules."""
    for name, value in children(parent):
        if type(value) in containers.SCALARS:  # most are
            continue
        if is_function(value):
            modules = [x for x in bound_values(value) if issubclass(type(x), nn.Module)]
            others = (x for x in modules if x is not parent)
            yield from ((f"{name}.{i}", x) for i, x in enumerate(others))
        else:
            yield name, value


def is_function(value: object) -> bool:
    return issubclass(type(value), _FUNCTIONS)


def bound_values(function: object) -> list[Any]:
    """Returns the values that `function` has been given in advance, also through others."""
    found = {}
    pending = [function]
    while pending:
        value = pending.pop()
        if id(value) not in found:
            found[id(value)] = value
            pending += _bound_directly(value) if is_function(value) else []
    return [value for value in found.values() if not is_function(value)]


def _bound_directly(function: Any) -> list[Any]:
    if isinstance(function, functools.partial):
        return [function.func, *function.args, *function.keywords.values()]
    if isinstance(function, types.MethodType):
        return [function.__self__, function.__func__]
    return [*(function.__defaults__ or ()), *containers.closure_values(function)]


@functools.lru_cache(maxsize=1024)
def is_plain(kind: type) -> bool:
    """Returns whether `kind` is a class of the script, or of a library of models."""
    bases = [base for base in kind.__mro__ if base not in _PLAIN_BASES]
    return _PROCESS_PACKAGES.isdisjoint(str(base.__module__).partition(".")[0] for base in bases)
