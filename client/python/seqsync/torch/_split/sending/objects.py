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
    bases = [base for base in kind.__mro__ if base not in _PLAIN_BASES]
    return _PROCESS_PACKAGES.isdisjoint(str(base.__module__).partition(".")[0] for base in bases)
