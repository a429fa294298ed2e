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

from seqsync.torch._plan.indices import Ranges, arange, expand
from seqsync.torch._plan.mask import Mask, is_window

FAR = 1 << 29  # more than any distance between two tokens
_NO_WINDOW = FAR - 1
SEGMENTS_MAX = 65535  # of a call: a dimension of CUDA's grid
_PADDING = 4  # the most memory of a kernel that pads, against what its rows need
_MARGIN = 3  # queries around a bend of the mask's edge that get a strip each
_COPIES = 2  # segments cannot share keys; a call gets at most so many copies of them


class VarlenCall(NamedTuple):
    """Its tensors are on the host."""

    rows: Ranges | None  # of the queries, each at most once; None for all in order
    keys: Ranges | None  # likewise, but with repetitions
    q_starts: Tensor  # of the segments, and the end, in int32
    k_starts: Tensor
    q_longest: int
    k_longest: int
    causal: bool
    window: int | None  # the most keys that a query sees

    @property
    def segments(self) -> int:
        return len(self.q_starts) - 1

    @property
    def is_square(self) -> bool:
        """Whether each segment has as many keys as queries. The starts are then one tensor."""
        return self.q_starts is self.k_starts


class _Strips(NamedTuple):
    """Each strip is a run of consecutive queries, each of which sees one range of keys.

    Either end of that range stays in place, or moves on by one key with each query.
    """

    row: Tensor  # of the first query
    height: Tensor  # the number of queries
    start: Tensor  # of the first query's range, among the sorted keys
    end: Tensor
    last_start: Tensor  # of the last query's
    last_end: Tensor
    width: Tensor  # of the window
    is_reversed: Tensor  # whether the kernel gets its queries and keys in reverse order

    def select(self, chosen: Tensor) -> _Strips:
        return _Strips(*(x[chosen] for x in self))


def windows_of(lengths: Sequence[int], masks: Sequence[Mask]) -> Tensor | None:
    """The end, and the keys left and right of a query, of each sequence. -1 is no window."""
    if not any(map(is_window, masks)):
        return None
    sides = [(mask.first, mask.second) if is_window(mask) else (-1, -1) for mask in masks]
    ends = torch.tensor(lengths, device="cpu").cumsum(0)
    return torch.cat([ends[:, None], torch.tensor(sides, device="cpu")], 1)


def calls(
    tiles: Tensor,
    queries: Ranges,
    keys: Ranges,
    windows: Tensor | None,
    pads: bool = False,
) -> list[VarlenCall]:
    """`tiles` has rows (first query, end, first key, end, lowest and highest key minus query).

    `queries` and `keys` are the global indices of the rows of Q and of K. `queries` ascend.
    For a kernel that `pads` every segment to the longest, those of a call have similar lengths.
    """
    if not len(tiles):
        return []
    keys, order = keys.sort()
    found: list[VarlenCall] = []
    for side, is_right in _sides(tiles, windows):
        strips = _strips(side, queries, keys, is_right)
        # A query with several ranges of keys is in several calls.
        level = arange(len(strips.row)) - torch.searchsorted(strips.row, strips.row)
        kinds = 2 * level + strips.is_reversed
        for kind in kinds.unique().tolist():
            found += _calls(strips.select(kinds == kind), queries.total, order, pads)
    return found


def _sides(tiles: Tensor, windows: Tensor | None) -> Iterator[tuple[Tensor, bool]]:
    """Yields the columns of `tiles` and the width of the window, for each side of the windows.

    The flag is True for the keys to the right of the query.
    """
    q0, q1, k0, k1, low, high = tiles.t().contiguous()
    width = torch.full_like(low, _NO_WINDOW)
    if windows is None:
        yield torch.stack([q0, q1, k0, k1, low, high, width]), False
        return
    ends, lefts, rights = windows.t().contiguous()
    left, right = (x[torch.searchsorted(ends, q0, right=True)] for x in (lefts, rights))
    plain = left < 0
    band = [low.where(plain, -left), high.where(plain, 0), width.where(plain, left + 1)]
    yield torch.stack([q0, q1, k0, k1, *band]), False
    if (right > 0).any():
        yield torch.stack([q0, q1, k0, k1, torch.ones_like(low), right, right]), True


def _strips(side: Tensor, queries: Ranges, keys: Ranges, is_right: bool) -> _Strips:
    """Cuts the tiles of one of `_sides` into strips, whose rows ascend."""
    # Tiles that differ only in their keys, with no other row of K between them, are one.
    q0, q1, k0, k1, low, high, _ = side
    kinds = torch.stack([q0, q1, low, high], 1).unique(dim=0, return_inverse=True)[1]
    first, last = _joined(kinds, keys.count_below(k0), keys.count_below(k1))
    q0, q1, k0, _, low, high, width = side[:, first]
    k1 = k1[last]

    q0 = torch.maximum(q0, k0 - high)
    q1 = torch.minimum(q1, k1 - low).maximum(q0).where(low <= high, q0)
    cuts = _cuts(torch.stack([q0, q1, k0, k1, low, high]), keys)
    # Only a window's segments can move their first key. In the band of frames of one token, each
    # query is a segment.
    needs_single_queries = (width == _NO_WINDOW) & (k0 < q1 - 1 + low)
    if needs_single_queries.any():
        cuts = _distinct(cuts, expand(q0, (q1 - q0) * needs_single_queries))
    first_cut = torch.searchsorted(cuts, q0)
    count = torch.searchsorted(cuts, q1) - first_cut
    cut = expand(first_cut, count)
    tile = torch.repeat_interleave(count)

    def seen_by(query: Tensor) -> tuple[Tensor, Tensor]:
        start = keys.count_below(torch.maximum(k0[tile], query + low[tile]))
        return start, keys.count_below(torch.minimum(k1[tile], query + high[tile] + 1))

    start, end = seen_by(cuts[cut])
    last_start, last_end = seen_by(cuts[cut + 1] - 1)
    has_keys = start < end  # a window may fall into a gap of `keys`
    columns = torch.stack([cut, tile, start, last_start, end, last_end])[:, has_keys]
    cut, _, start, _, end, _ = columns

    first, last = _joined(cut, start, end)
    cut, tile, start, last_start = columns[:4, first]
    end, last_end = columns[4:, last]
    query = cuts[cut]
    width = width[tile]

    # `keys` may have only a part of a window. With both of its edges, that part is a narrower
    # window. With only the edge that is far from the query, it is causal in the opposite order.
    has_left = keys.count_below(query + low[tile] + 1) > start
    has_right = keys.count_below(query + high[tile]) < end
    has_near = has_left if is_right else has_right
    has_far = (has_right if is_right else has_left) & (width != _NO_WINDOW)
    is_opposite = has_far & ~has_near
    width = torch.where(has_far, end - start, width).masked_fill(is_opposite, _NO_WINDOW)
    row = queries.count_below(query)
    height = cuts[cut + 1] - query
    return _Strips(row, height, start, end, last_start, last_end, width, is_opposite ^ is_right)


def _cuts(tiles: Tensor, keys: Ranges) -> Tensor:
    """Returns the ascending queries at which the strips of `tiles` begin or end.

    Where the band crosses a tile, its edge bends at the ends of the tile and of each range of
    `keys`. Only the queries next to a bend get a strip each, so the work does not grow with the
    tokens.
    """
    q0, q1, k0, k1, low, high = tiles
    is_crossed = ((k0 < q1 - 1 + low) | (k1 - 1 > q0 + high)) & (q0 < q1)
    corners = torch.cat([q0, q1])
    if not is_crossed.any():
        return _distinct(corners)

    q0, q1, k0, k1, low, high = tiles[:, is_crossed]
    edges = torch.stack([keys.first, keys.first + keys.count], 1).flatten()
    first_edge = torch.searchsorted(edges, k0)
    count = torch.searchsorted(edges, k1) - first_edge
    tile = torch.cat([arange(len(q0)).repeat(2), torch.repeat_interleave(count)])
    key = torch.cat([k0, k1, edges[expand(first_edge, count)]])
    bends = _distinct(corners, key - low[tile], key - high[tile])

    near = (bends[:, None] + arange(2 * _MARGIN + 1) - _MARGIN).flatten()
    begun, ended = (torch.searchsorted(x.sort().values, near, right=True) for x in (q0, q1))
    return _distinct(corners, near[begun > ended])


def _distinct(*values: Tensor) -> Tensor:
    ascending: Tensor = torch.cat(values).unique()
    return ascending


def _joined(kind: Tensor, start: Tensor, end: Tensor) -> tuple[Tensor, Tensor]:
    """The first and the last of each run of adjacent ranges of one `kind`, in ascending order."""
    order = (kind * FAR + start).argsort()
    kind = kind[order]
    start = start[order]
    end = end[order]
    breaks = (kind[1:] != kind[:-1]) | (start[1:] != end[:-1])
    first, last = (F.pad(breaks, ends, value=True)[: len(order)] for ends in ((1, 0), (0, 1)))
    return order[first], order[last]


def _segments(strips: _Strips) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the first and the last strip of each segment, and whether it is causal."""
    _, height, start, end, last_start, last_end, width, is_reversed = strips
    if is_reversed[0]:
        start, end, last_start, last_end = -last_end, -last_start, -end, -start
    # These compare the first query of each strip with the last one of the strip before.
    slides = start[1:] == torch.maximum(last_start[:-1], end[1:] - width[1:])
    is_causal = (end[1:] - last_end[:-1] == 1) & slides & (width.diff() == 0)
    is_diagonal = last_end - end == height - 1
    is_causal &= is_diagonal[1:] & is_diagonal[:-1]
    is_full = (end[1:] == last_end[:-1]) & (start[1:] == last_start[:-1])
    step = F.pad(is_causal + 2 * is_full, (1, 1))  # from the strip before; 0 ends a segment
    before = F.pad(step[:-2], (1, 0))
    first = ((step[:-1] == 0) | ((before != 0) & (before != step[:-1]))).nonzero()[:, 0]
    last = F.pad(first[1:], (0, 1), value=len(height)) - 1
    return first, last, (step[first + 1] == 1) & (last > first)


def _calls(strips: _Strips, queries: int, order: Ranges, pads: bool) -> Iterator[VarlenCall]:
    """`strips` have one direction and share no query. `order` has the rows of the sorted keys."""
    is_reversed = bool(strips.is_reversed[0])
    if is_reversed:
        strips = _Strips(*(x.flip(0) for x in strips))
    first, last, causal = _segments(strips)
    rows_before = F.pad(strips.height.cumsum(0), (1, 0))
    rows = rows_before[last + 1] - rows_before[first]
    start = torch.minimum(strips.start[first], strips.start[last])
    keys = torch.maximum(strips.end[first], strips.end[last]) - start
    causal |= (rows == 1) & causal.any()  # one query fits either mask
    kinds = strips.width[first] * causal
    if pads and len(rows) * rows.max() > _PADDING * rows.sum():
        kinds += FAR * (rows.double().log() / math.log(_PADDING)).long()

    for chosen in _batches(kinds, keys, order.total):
        width = int(kinds[chosen[0]]) % FAR
        longest = int(keys[chosen].max())
        own = expand(first[chosen], last[chosen] + 1 - first[chosen])
        q_rows = _directed(strips.row[own], strips.height[own], is_reversed)
        k_rows = order.take(_directed(start[chosen], keys[chosen], is_reversed))
        sees_all = width == 0 and len(chosen) == 1 and longest == order.total  # in any order
        q_starts, k_starts = (F.pad(x[chosen].cumsum(0), (1, 0)).int() for x in (rows, keys))
        yield VarlenCall(
            q_rows.unless_all(queries),
            None if sees_all else k_rows.unless_all(order.total),
            q_starts,
            q_starts if torch.equal(q_starts, k_starts) else k_starts,
            int(rows[chosen].max()),
            longest,
            width > 0,
            width if 0 < width < longest else None,
        )


def _batches(kinds: Tensor, keys: Tensor, total: int) -> Iterator[Tensor]:
    """Yields the segments of each call. They are of one kind, and each has `keys` of `total`."""
    for kind in kinds.unique().tolist():
        chosen = (kinds == kind).nonzero()[:, 0]
        number = (keys[chosen].cumsum(0) - 1) // (_COPIES * total)
        for group in chosen.split(number.unique_consecutive(return_counts=True)[1].tolist()):
            yield from group.split(SEGMENTS_MAX)


def _directed(first: Tensor, count: Tensor, is_reversed: bool) -> Ranges:
    """Returns the ranges in the given order, each of them descending if `is_reversed`."""
    if is_reversed:
        return Ranges(first.flip(0), count.flip(0), is_reversed=True)
    return Ranges(first, count)
