"""Turns tiles into calls of a variable-length attention kernel.

A call has segments, in each of which some queries attend to some keys, and one mask for all of
them: full, or causal at the bottom right with an optional window. Those are the masks that both of
PyTorch's fused kernels have. Keys after the query in a window are causal in reverse order.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan.mask import Mask, is_window

FAR = 1 << 29  # more than any distance between two tokens
SEGMENTS_MAX = 65535  # of a call: a dimension of CUDA's grid
_PADDING = 4  # the most memory of a kernel that pads, against what its rows need
_COPIES = 2  # segments cannot share keys; a call gets at most so many copies of them


class KernelCall(NamedTuple):
    """Its tensors are on the host."""

    rows: Tensor | None  # of the queries, each at most once; None for all in order
    keys: Tensor | None  # likewise, but with repetitions
    q_starts: Tensor  # of the segments, and the end, in int32
    k_starts: Tensor
    q_longest: int
    k_longest: int
    causal: bool
    window: int | None  # the most keys that a query sees


def arange(count: int) -> Tensor:
    return torch.arange(count, device="cpu")


def expand(first: Tensor, count: Tensor) -> Tensor:
    """The integers of the ranges that begin at `first`, end to end."""
    shifts = (first - count.cumsum(0) + count).repeat_interleave(count)
    return arange(len(shifts)) + shifts


def windows_of(lengths: Sequence[int], masks: Sequence[Mask]) -> Tensor | None:
    """The end, and the keys left and right of a query, of each sequence. -1 is no window."""
    if not any(map(is_window, masks)):
        return None
    sides = [(mask.first, mask.second) if is_window(mask) else (-1, -1) for mask in masks]
    ends = torch.tensor(lengths, device="cpu").cumsum(0)
    return torch.cat([ends[:, None], torch.tensor(sides, device="cpu")], 1)


def calls(
    tiles: Tensor, queries: Tensor, keys: Tensor, windows: Tensor | None, pads: bool = False
) -> list[KernelCall]:
    """`tiles` has rows (first query, end, first key, end, lowest and highest key minus query).

    `queries` and `keys` are the global indices of the rows of Q and of K. `queries` ascend.
    For a kernel that `pads` every segment to the longest, those of a call have similar lengths.
    """
    if not len(tiles):
        return []
    keys, order = keys.sort()
    q0, q1, k0, k1, low, high = tiles.t().contiguous()
    width = torch.full_like(low, FAR - 1)
    sides = [(low, high, width, False)]
    if windows is not None:
        ends, lefts, rights = windows.t().contiguous()
        left, right = (x[torch.searchsorted(ends, q0, right=True)] for x in (lefts, rights))
        plain = left < 0
        sides = [
            (low.where(plain, -left), high.where(plain, 0), width.where(plain, left + 1), False),
            (torch.ones_like(low), right, right, True),
        ]
    found: list[KernelCall] = []
    for low, high, width, is_reversed in sides:
        # Tiles that differ only in their keys, with no other row of K between them, are one.
        kinds = torch.stack([q0, q1, low, high], 1).unique(dim=0, return_inverse=True)[1]
        first, last = _joined(kinds, *(torch.searchsorted(keys, k) for k in (k0, k1)))
        begin = torch.maximum(q0[first], k0[first] - high[first])
        count = (torch.minimum(q1[first], k1[last] - low[first]) - begin).clamp(min=0)
        count *= low[first] <= high[first]
        query = expand(begin, count)
        each = first.repeat_interleave(count)
        start = torch.searchsorted(keys, torch.maximum(k0[each], query + low[each]))
        end = torch.minimum(k1[last].repeat_interleave(count), query + high[each] + 1)
        row = torch.searchsorted(queries, query)
        end = torch.searchsorted(keys, end)
        if is_reversed:
            row = -row
            reversed_start = len(keys) - end
            end = len(keys) - start
            start = reversed_start
        first, last = _joined(row, start, end)
        ranges = torch.stack([row[first], start[first], end[last], width[each[first]]])
        # A query with several ranges of keys is in several calls.
        level = arange(len(first)) - torch.searchsorted(ranges[0], ranges[0])
        for number in level.unique().tolist():
            own = ranges[:, level == number]
            found += _calls(own, len(queries), order.flip(0) if is_reversed else order, pads)
    return found


def _joined(kind: Tensor, start: Tensor, end: Tensor) -> tuple[Tensor, Tensor]:
    """The first and the last of each run of adjacent ranges of one `kind`, in ascending order."""
    order = (kind * FAR + start).argsort()
    kind = kind[order]
    start = start[order]
    end = end[order]
    breaks = (kind[1:] != kind[:-1]) | (start[1:] != end[:-1])
    first, last = (F.pad(breaks, ends, value=True)[: len(order)] for ends in ((1, 0), (0, 1)))
    return order[first], order[last]


def _calls(ranges: Tensor, queries: int, order: Tensor, pads: bool) -> Iterator[KernelCall]:
    """Each of `ranges` is a query's row, its keys from and to a place in `order`, and a window."""
    row, start, end, width = ranges
    slides = start[1:] == torch.maximum(start[:-1], end[1:] - width[1:])
    is_causal = (end.diff() == 1) & slides & (width.diff() == 0)
    is_full = (end.diff() == 0) & (start.diff() == 0)
    step = F.pad(is_causal + 2 * is_full, (1, 1))  # from the query before; 0 ends a segment
    before = F.pad(step[:-2], (1, 0))
    first = ((step[:-1] == 0) | ((before != 0) & (before != step[:-1]))).nonzero()[:, 0]
    rows = first.diff(append=first.new_tensor([len(row)]))
    keys = end[first + rows - 1] - start[first]
    causal = (step[first + 1] == 1) & (rows > 1)
    causal |= (rows == 1) & causal.any()  # one query fits either mask
    kinds = width[first] * causal
    if pads and len(rows) * rows.max() > _PADDING * len(row):
        kinds += FAR * (rows.double().log() / math.log(_PADDING)).long()
    for each in kinds.unique().tolist():
        chosen = (kinds == each).nonzero()[:, 0]
        kind = each % FAR
        number = (keys[chosen].cumsum(0) - 1) // (_COPIES * len(order))
        for group in chosen.split(number.unique_consecutive(return_counts=True)[1].tolist()):
            for own in group.split(SEGMENTS_MAX):
                longest = int(keys[own].max())
                yield KernelCall(
                    _unless_all(row[expand(first[own], rows[own])].abs(), queries),
                    _unless_all(order[expand(start[first[own]], keys[own])], len(order)),
                    F.pad(rows[own].cumsum(0), (1, 0)).int(),
                    F.pad(keys[own].cumsum(0), (1, 0)).int(),
                    int(rows[own].max()),
                    longest,
                    kind > 0,
                    kind if 0 < kind < longest else None,
                )


def _unless_all(index: Tensor, count: int) -> Tensor | None:
    return None if len(index) == count and torch.equal(index, arange(count)) else index
