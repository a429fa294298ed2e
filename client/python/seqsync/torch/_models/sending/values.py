"""Says which values of attributes a call can take from its rank."""

from __future__ import annotations

import enum
import numbers
from collections import deque
from typing import Any

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._core.containers import SCALARS
from seqsync.torch._models.sending.packing import can_send, is_dense

CONTAINERS = list, tuple, dict, set, frozenset, deque
_OTHER_SCALARS = numbers.Number, str, bytes, np.generic, enum.Enum, torch.dtype


def is_scalar(value: object) -> bool:
    return type(value) in SCALARS or issubclass(type(value), _OTHER_SCALARS)


def is_data(value: Any) -> bool:
    """Returns whether `value` consists of tensors, arrays and scalars. Parameters do not count."""
    kind: type = type(value)
    if kind in SCALARS:
        return True
    if kind is Tensor:
        return is_dense(value)
    if kind is np.ndarray:
        return not value.dtype.hasobject
    if not issubclass(kind, CONTAINERS):
        return is_scalar(value) and can_send(value)  # pickle cannot name a local class
    items = dict.values(value) if isinstance(value, dict) else value
    if not all(map(is_data, items)):
        return False
    if kind in CONTAINERS:
        has_plain_keys = kind is not dict or SCALARS.issuperset(map(type, value))
        return has_plain_keys or can_send(value)
    return is_data(getattr(value, "__dict__", {})) and can_send(value)


def is_mutable(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return any(map(is_mutable, value))
    return not is_scalar(value)
