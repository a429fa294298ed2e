"""Finds the objects that hold a part of a model's state without being modules.

A script may pass values of its own batch through them:

    block.attn.processor.mask = batch["mask"]
"""

from __future__ import annotations

import abc
import argparse
import functools
import sys
import types
import typing
from collections import deque
from collections.abc import Iterator, Mapping

from torch import nn

_OF_EVERY_MODULE = frozenset(vars(nn.Module())) - {"training"}

# Their objects, such as threads, data sets and trainers, belong to the process and not to a call.
_PROCESS_PACKAGES = sys.stdlib_module_names | {
    *("torch", "seqsync", "accelerate", "deepspeed", "datasets", "tqdm", "wandb"),
    *("lightning", "lightning_fabric", "pytorch_lightning"),
}
_PLAIN_BASES = object, abc.ABC, typing.Generic, types.SimpleNamespace, argparse.Namespace
_CONTAINERS = list, tuple, dict
_DEPTH_MAX = 3  # attributes and items between a module and an object


def plain_objects(modules: Mapping[str, nn.Module]) -> dict[str, object]:
    """Returns the objects in the attributes of `modules`, each under one of its paths."""
    found = {}
    seen = set()
    pending: deque[tuple[str, object, int]] = deque((path, x, 0) for path, x in modules.items())
    while pending:
        path, parent, depth = pending.popleft()
        for name, value in _children(parent):
            kind: type = type(value)
            is_object = _is_plain(kind) and hasattr(value, "__dict__")
            if id(value) in seen or not (is_object or kind in _CONTAINERS):
                continue
            seen.add(id(value))
            if is_object:
                found[f"{path}.{name}"] = value
            if depth + 1 < _DEPTH_MAX:
                pending.append((f"{path}.{name}", value, depth + 1))
    return found


def attribute_names(holder: object) -> list[str]:
    """Returns the names of the attributes that belong neither to PyTorch nor to seqsync."""
    names = vars(holder).keys() - _OF_EVERY_MODULE
    return sorted(name for name in names if not name.startswith("_seqsync"))


def _children(parent: object) -> Iterator[tuple[object, object]]:
    if type(parent) is dict:
        yield from parent.items()
    elif type(parent) is list or type(parent) is tuple:
        yield from enumerate(parent)
    else:
        for name in attribute_names(parent):
            yield name, vars(parent)[name]


@functools.lru_cache(maxsize=1024)
def _is_plain(kind: type) -> bool:
    bases = [base for base in kind.__mro__ if base not in _PLAIN_BASES]
    return _PROCESS_PACKAGES.isdisjoint(str(base.__module__).partition(".")[0] for base in bases)
