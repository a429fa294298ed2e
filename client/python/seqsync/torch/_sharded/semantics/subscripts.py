"""Spells out the `index` of `x[index]` as PyTorch reads it, with an item for each axis of `x`."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from types import EllipsisType
from typing import NamedTuple, cast

import torch
from torch import Tensor

from seqsync.torch._sharded.tensor import full_tensor

ALL = slice(None)
INDEX_DTYPES = torch.int64, torch.int32

Item = int | slice | Tensor | None  # indexes one axis; None adds a new one


class _MaskAxis(NamedTuple):
    """One axis of a boolean mask, with the indices of the true entries along it."""

    size: int
    indices: Tensor


_ParsedItem = Item | _MaskAxis | EllipsisType


def normalize_index(x: Tensor, index: object) -> list[Item] | None:
    """Returns an item for each axis of `x`, and None for each new axis.

    A mask becomes its indices. The result is None if `index` is invalid or of an unknown type.
    """
    parsed: list[_ParsedItem] = []
    for entry in index if type(index) is tuple else (index,):
        entry_items = _parse(entry)
        if entry_items is None:
            return None
        parsed += entry_items
    expanded = _expand_ellipsis(parsed, x.ndim)
    if expanded is None:
        return None

    for size, position in zip(x.shape, positions_of(expanded), strict=True):
        item = expanded[position]
        if item is not ALL and not _is_valid(item, size):
            return None
        if type(item) is _MaskAxis:
            expanded[position] = item.indices
    return cast("list[Item]", expanded)


def _parse(entry: object) -> Sequence[_ParsedItem] | None:
    """Returns the items for one entry of an index, or None if its type is unknown."""
    if entry is None or entry is ... or type(entry) is int:
        return [entry]
    if type(entry) is slice:
        bounds = entry.start, entry.stop, entry.step
        return [slice(*[None if bound is None else operator.index(bound) for bound in bounds])]
    if isinstance(entry, Tensor):
        return _parse_tensor(entry)
    if type(entry) is list and set(map(type, entry)) == {int}:
        return _parse_tensor(torch.tensor(entry, device="cpu"))
    return None


def _parse_tensor(entry: Tensor) -> Sequence[_ParsedItem] | None:
    """Returns an item for each axis of a mask, or a single one for a tensor of indices."""
    if entry.dtype == torch.bool and entry.ndim:
        return list(map(_MaskAxis, entry.shape, full_tensor(entry).nonzero(as_tuple=True)))
    if entry.dtype in INDEX_DTYPES:
        return [full_tensor(entry) if entry.ndim else int(entry)]
    return None


def _expand_ellipsis(items: list[_ParsedItem], ndim: int) -> list[_ParsedItem] | None:
    """Returns `items` with a full slice for each omitted axis, or None if they are invalid."""
    ellipses = [position for position, item in enumerate(items) if item is ...]
    indexed_axes = len(positions_of(items)) - len(ellipses)
    if indexed_axes > ndim or len(ellipses) > 1:
        return None
    position = ellipses[0] if ellipses else len(items)
    omitted = [ALL] * (ndim - indexed_axes)
    return [*items[:position], *omitted, *items[position + 1 :]]


def _is_valid(item: _ParsedItem, size: int) -> bool:
    """Returns whether `item` fits an axis of length `size`. Tensors are checked at their use."""
    if type(item) is slice:
        return item.step is None or item.step >= 1
    if type(item) is int:
        return -size <= item < size
    if type(item) is _MaskAxis:
        return item.size == size
    return True


def positions_of(items: Sequence[_ParsedItem]) -> list[int]:
    """Returns, for each axis of the indexed tensor, the position of its item in `items`."""
    return [position for position, item in enumerate(items) if item is not None]
