"""Says which containers are large, in a time that does not depend on their size."""

from __future__ import annotations

import datetime
import itertools
import pathlib
from collections import deque
from typing import Any

import numpy as np
from torch import Tensor, nn

from seqsync.torch._core.containers import SCALARS, has_dict
from seqsync.torch._split.sending import contents, objects
from seqsync.torch._split.sending.values import CONTAINERS, is_scalar

MUTABLE = list, dict, set, deque
_SMALL_ENTRIES = 128  # at all levels of a container
_MODEL_PARTS = 4096  # so many entries of a container that holds parts of the model are searched


def is_large(x: Any) -> bool:
    """Returns whether `x` is a container that is better lent in chunks."""
    return _has_many_entries(x) and can_be_copied(x)


def can_be_copied(x: Any) -> bool:
    """Returns whether `x` is a container for whose entries a pass may get copies."""
    if not (issubclass(type(x), MUTABLE) or type(x) in (tuple, frozenset)):
        return False
    return len(x) > _MODEL_PARTS or not any(map(_is_part_of_model, _first_entries(x)))


def has_large_values(x: Any) -> bool:
    """Returns whether `x` is a short dict of large containers, such as one history per metric."""
    if not issubclass(type(x), dict) or len(x) > _SMALL_ENTRIES:
        return False
    return SCALARS.issuperset(map(type, list(x))) and any(map(_has_many_entries, _values_of(x)))


def _has_many_entries(x: Any) -> bool:
    return issubclass(type(x), CONTAINERS) and len(_first_entries(x)) > _SMALL_ENTRIES


def _first_entries(x: Any) -> list[Any]:
    """Returns the entries of `x` level by level, until there are too many for a small one."""
    found = _values_of(x)
    for entry in found:
        if len(found) > _SMALL_ENTRIES:
            break
        if issubclass(type(entry), CONTAINERS):
            found += _values_of(entry)
    return found


def _values_of(x: Any) -> list[Any]:
    values = dict.values(x) if isinstance(x, dict) else x
    # The iterator is made and used in one call, so that no other thread can come in between.
    return list(itertools.islice(itertools.chain(values), _SMALL_ENTRIES + 1))


def _is_part_of_model(x: Any) -> bool:
    """Returns whether a copy of `x` could not take its place in a pass."""
    kind: Any = type(x)
    if kind in SCALARS:
        return False
    if isinstance(x, Tensor):  # a scalar with a graph is usually a past loss
        return x.requires_grad and (x.ndim > 0 or x.is_leaf)
    if callable(x) or isinstance(x, contents.GENERATORS) or "<locals>" in kind.__qualname__:
        return True
    if issubclass(kind, CONTAINERS) or is_scalar(x):
        return False
    if not objects.is_plain(kind):  # such as a future
        return not isinstance(x, np.ndarray | pathlib.PurePath | datetime.date)
    attributes = list(vars(x).values()) if has_dict(x) else []
    return any(isinstance(value, nn.Module | nn.Parameter) for value in attributes)
