"""Says which objects hold the state of a model, and what each of them contains.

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
from typing import Any

from torch import nn

from seqsync import _packages
from seqsync.torch._core import containers
from seqsync.torch._split.sending.values import CONTAINERS

_OF_EVERY_MODULE = frozenset(vars(nn.Module())) - {"training"}

_PROCESS_PACKAGES = _packages.PROCESS_OBJECTS | sys.stdlib_module_names
_PLAIN_BASES = abc.ABC, typing.Generic, types.SimpleNamespace, *argparse.Namespace.__mro__
# The classes of these packages only hold other objects, unlike a logger or a thread.
_HOLDERS = {"builtins", "collections", "csv", "_csv", "functools"}
_INTERFACES = {"contextlib", "typing"}  # A class of the script may derive from theirs too.
_OF_INTERPRETER = BaseException, types.FrameType, types.TracebackType, types.CodeType, property
_FUNCTIONS = types.FunctionType, types.MethodType, functools.partial


def children(parent: Any) -> list[tuple[object, Any]]:
    """Returns the items or the attributes of `parent`. A lazy table is not asked to load itself."""
    if isinstance(parent, dict):
        return list(dict.items(parent))
    if isinstance(parent, CONTAINERS):
        return list(enumerate(list(parent)))
    if isinstance(parent, nn.Module):
        names = sorted(vars(parent).keys() - _OF_EVERY_MODULE)
        return [(name, vars(parent)[name]) for name in names if not name.startswith("_seqsync")]
    return list(containers.attributes_of(parent).items())


def is_function(value: object) -> bool:
    return issubclass(type(value), _FUNCTIONS)


@functools.lru_cache(maxsize=1024)
def is_plain(kind: type) -> bool:
    """Returns whether `kind` is a class of the script, or of a library of models."""
    return _PROCESS_PACKAGES.isdisjoint(_packages_of(kind))


@functools.lru_cache(maxsize=1024)
def may_hold_state(kind: Any) -> bool:
    """Returns whether `kind` is plain, a holder such as `UserDict`, or the script's own holder."""
    if issubclass(kind, _OF_INTERPRETER) or hasattr(kind, "cache_info"):  # It must keep its dict.
        return False
    home = str(kind.__module__)
    if _packages.package_of(home) in sys.stdlib_module_names:
        return _packages_of(kind) <= _HOLDERS
    if _packages.is_installed(str(getattr(sys.modules.get(home), "__file__", ""))):
        return is_plain(kind)
    return _PROCESS_PACKAGES.isdisjoint(_packages_of(kind) - _HOLDERS - _INTERFACES)


@functools.lru_cache(maxsize=1024)
def has_only_attributes(kind: Any) -> bool:
    """Returns whether the dict and the slots of an instance are all its state."""
    bases = [base for base in kind.__mro__ if base not in _PLAIN_BASES]
    return may_hold_state(kind) and all(x.__dictoffset__ or "__slots__" in vars(x) for x in bases)


def _packages_of(kind: type) -> set[str]:
    bases = (base for base in kind.__mro__ if base not in _PLAIN_BASES)
    return {_packages.package_of(str(base.__module__)) for base in bases}
