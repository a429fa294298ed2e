"""Says which values of attributes a call can take from its rank."""

from __future__ import annotations

import enum
import numbers
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._core.containers import SCALARS
from seqsync.torch._split.sending.packing import SentLate, can_send, is_dense

CONTAINERS = list, tuple, dict, set, frozenset, deque
_COPIED = frozenset({list, dict, set, deque, OrderedDict, defaultdict, Counter})
_FLAT_MAX = 16  # entries
_OTHER_SCALARS = numbers.Number, str, bytes, np.generic, enum.Enum, torch.dtype


def is_scalar(value: object) -> bool:
    return type(value) in SCALARS or issubclass(type(value), _OTHER_SCALARS)


def is_flat(value: Any) -> bool:
    """Returns whether `value` is a short list or dict of plain scalars, as PEFT's options are."""
    if type(value) not in (list, dict) or len(value) > _FLAT_MAX:
        return False
    entries = [*value, *value.values()] if type(value) is dict else value
    return SCALARS.issuperset(map(type, entries))


def is_data(value: Any, outer: tuple[int, ...] = ()) -> bool:
    """Returns whether `value` consists of tensors, arrays and scalars. Parameters do not count.

    Nor does a container that holds itself, as with `self.__dict__ = self`, since a copy may lose
    that link. `outer` has the ids of the containers around `value`.
    """
    kind: type = type(value)
    if kind in SCALARS or issubclass(kind, SentLate):
        return True
    if kind is Tensor:
        return is_dense(value)
    if kind is np.ndarray:
        return not value.dtype.hasobject
    if not issubclass(kind, CONTAINERS):
        return is_scalar(value) and can_send(value)  # pickle cannot name a local class
    if id(value) in outer:
        return False
    outer = *outer, id(value)
    items = list(dict.values(value) if isinstance(value, dict) else value)  # a thread may add some
    if not all(is_data(x, outer) for x in items):
        return False
    if kind in CONTAINERS:
        has_plain_keys = kind is not dict or SCALARS.issuperset(map(type, list(value)))
        return has_plain_keys or can_send(stable_copy(value, {}))
    return is_data(getattr(value, "__dict__", {}), outer) and can_send(stable_copy(value, {}))


def stable_copy(value: Any, copies: dict[int, Any]) -> Any:
    """Returns the data `value` in new containers, which no other thread can change.

    `copies` keeps each container and its copy by the former's id, so that aliases remain aliases.
    """
    if type(value) is tuple:
        return tuple(stable_copy(x, copies) for x in value)
    if type(value) not in _COPIED:
        return value
    if id(value) not in copies:
        copy = value.copy()
        copies[id(value)] = value, copy
        items = copy.items() if isinstance(copy, dict) else enumerate(copy)
        for key, x in [] if isinstance(copy, set) else list(items):
            if type(x) not in SCALARS:
                copy[key] = stable_copy(x, copies)
    return copies[id(value)][1]


def is_mutable(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return any(map(is_mutable, value))
    return not is_scalar(value)
