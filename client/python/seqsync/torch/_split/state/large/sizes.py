"""Says which containers are large, in a time that does not depend on their size."""

from __future__ import annotations

import datetime
import itertools
import pathlib
from typing import Any

import numpy as np
from torch import Tensor, nn

from seqsync.torch._core.containers import SCALARS
from seqsync.torch._models.sending import contents, objects
from seqsync.torch._models.sending.values import CONTAINERS, is_scalar
from seqsync.torch._split.state.large.interception import can_intercept

SMALL_ENTRIES = 128  # at all levels of a container
# Of a set, or of a container of scalars. Those are cheap to compare, and a function in C may read
# them unnoticed, as `set(x)` and `tensor.split(x)` do.
_SMALL_MEMBERS = 4096
_MODEL_PARTS = 4096  # so many entries of a container that holds parts of the model are searched


def is_large(x: Any, at_any_size: bool = False) -> bool:
    """Returns whether `x` is a container that is better lent entry by entry."""
    if not can_intercept(x):
        return False
    if isinstance(x, set | frozenset):
        return len(x) > _SMALL_MEMBERS or (at_any_size and not any(map(_is_part_of_model, list(x))))
    entries = _first_entries(x)
    if (len(entries) <= SMALL_ENTRIES or _has_few_scalars(x)) and not at_any_size:
        return False
    return len(x) > _MODEL_PARTS or not any(map(_is_part_of_model, entries))


def _has_few_scalars(x: Any) -> bool:
    if len(x) > _SMALL_MEMBERS:
        return False
    return set(map(type, _values_of(x, _SMALL_MEMBERS))).issubset(SCALARS)


def _first_entries(x: Any) -> list[Any]:
    """Returns the entries of `x` level by level, until there are too many for a small one."""
    found = _values_of(x)
    for entry in found:
        if len(found) > SMALL_ENTRIES:
            break
        if issubclass(type(entry), CONTAINERS):
            found += _values_of(entry)
    return found


def _values_of(x: Any, most: int = SMALL_ENTRIES + 1) -> list[Any]:
    values = dict.values(x) if isinstance(x, dict) else x
    # The iterator is made and used in one call, so that no other thread can come in between.
    return list(itertools.islice(itertools.chain(values), most))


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
    attributes = list(getattr(x, "__dict__", {}).values())
    return any(isinstance(value, nn.Module | nn.Parameter) for value in attributes)
