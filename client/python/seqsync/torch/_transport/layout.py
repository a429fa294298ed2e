"""Which rank holds which rows of a tensor, and the movement between two such layouts."""

from __future__ import annotations

import functools
import weakref
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._plan.runs import (
    Array,
    Integers,
    Runs,
    as_array,
    changes,
    indices_of,
    offsets_of,
)
from seqsync.torch._plan.tables import Meter
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import upload

NOBODY = -1  # holds padding, which is not computed
_LIST_ITEM_BYTES = 40  # a pointer and a Python integer
_SLICES_MAX = 8  # more are copied with an index


class HeldRanges(NamedTuple):
    """Ranges of rows, in the order of the ranks that hold them."""

    holders: Array
    first: Array
    lengths: Array


class Layout:
    """Each rank holds some ranges of `total` rows, end to end. Any other row reads as zero.

    The ranges of the target of a move may overlap, and may reach beyond the rows at both ends.
    """

    def __init__(
        self, group: Group, ranges: HeldRanges, total: int, meter: Meter | None = None
    ) -> None:
        self.group = group
        self.total = total
        self.ranges = _merged(ranges)
        self.meter = meter or Meter()
        holders, first, lengths = self.ranges
        self.counts = _sum_by_rank(holders, lengths, group.size)
        self.count = self.counts[group.rank]
        is_local = holders == group.rank
        self.local_ranges = first[is_local], lengths[is_local]
        self._routes: weakref.WeakKeyDictionary[Layout, Route | None] = weakref.WeakKeyDictionary()
        arrays = *self.ranges, *self.local_ranges
        self.meter.add(sum(x.nbytes for x in arrays) + _LIST_ITEM_BYTES * group.size)

    @classmethod
    def of_ranges(
        cls, group: Group, holders: Integers, first: Integers, count: Integers, total: int
    ) -> Layout:
        """The layout in which the ascending `holders` have `count` rows from `first` on."""
        return cls(group, HeldRanges(as_array(holders), as_array(first), as_array(count)), total)

    @classmethod
    def of_ranks(cls, group: Group, first: Integers, count: Integers, total: int) -> Layout:
        """The layout in which each rank holds the ranges of rows that it passes. Collective."""
        first = as_array(first)
        local = _merged(HeldRanges(np.full_like(first, group.rank), first, as_array(count)))
        table = torch.tensor(np.column_stack(local), device="cpu")
        holders, first, count = as_array(group.gather(table, group.lengths(table))).T
        return cls.of_ranges(group, holders, first, count, total)

    @property
    def owners(self) -> Runs:
        """The rank of each row, or `NOBODY`."""
        holders, first, lengths = self.ranges
        return Runs.scattered(first, lengths, holders, self.total, NOBODY)

    @functools.cached_property
    def local_indices(self) -> Tensor:
        """The rows of this rank, with `total` for those beyond the ends."""
        return self._indices(*self.local_ranges)

    @functools.cached_property
    def order(self) -> Tensor:
        """The rows of all ranks, end to end."""
        return self._indices(self.ranges.first, self.ranges.lengths)

    @unrecorded
    def _indices(self, first: Array, lengths: Array) -> Tensor:
        rows = indices_of(first, lengths)
        rows[(rows < 0) | (rows > self.total)] = self.total
        return self.meter.tensor(rows)

    def shard(self, x: Tensor) -> Tensor:
        if x.dim() == 0 or len(x) != self.total:
            raise Error(
                f"expected one row for each of the batch's {self.total} tokens, "
                f"but the tensor has shape {tuple(x.shape)}; flatten [batch, tokens] into rows"
            )
        return x.index_select(0, upload(self.local_indices, x.device))

    def check(self, x: Tensor, name: str = "the tensor") -> None:
        if x.dim() == 0 or x.shape[0] != self.count:
            raise Error(
                f"expected one row for each of the {self.count} tokens of rank "
                f"{self.group.rank}, but {name} has shape {tuple(x.shape)}"
            )

    def gather(self, x: Tensor) -> Tensor:
        self.check(x)
        return self.assemble(self.group.gather(x, self.counts))

    def assemble(self, rows: Tensor) -> Tensor:
        """The whole tensor from the `rows` of all ranks, end to end."""
        order = upload(self.order, rows.device)
        # Unlike index_copy, index_put saves no values for the backward pass.
        return rows.new_zeros(self.total, *rows.shape[1:]).index_put_((order,), rows)

    def move(self, x: Tensor, target: Layout) -> Tensor:
        """The rows that this rank holds in `target`. Only rows that change rank are sent."""
        self.check(x)
        if (route := self.route(target)) is None:
            return x
        return route.join(x, route.exchange(x)).contiguous()

    def received(self, target: Layout) -> int:
        """The number of rows that this rank receives in a `move` to `target`."""
        route = self.route(target)
        return route.received if route else 0

    def route(self, target: Layout) -> Route | None:
        """The route to `target`, or None if the layouts are equal."""
        if target is self:
            return None
        if target not in self._routes:
            self._routes[target] = self._find_route(target)
        return self._routes[target]

    @unrecorded
    def _find_route(self, target: Layout) -> Route | None:
        if all(map(np.array_equal, self.ranges, target.ranges)):
            return None
        return Route(self, _transfers(self, target))

    def with_halos(self, starts: Tensor, left: int, right: int) -> tuple[Layout, Tensor]:
        """A layout with `left` rows before and `right` rows after each range of tokens, and the
        rows of a convolution over it that belong to this rank's tokens.

        `starts` are the first rows of the sequences, and the end. Rows beyond the ends of a
        sequence read as zero.
        """
        bounds = as_array(starts)
        sequences = Runs(np.arange(len(bounds) - 1), np.diff(bounds))
        ranges, sequence, first, lengths = sequences.cut(self.ranges.first, self.ranges.lengths)
        holders = self.ranges.holders[ranges]
        before = np.minimum(left, first - bounds[sequence])
        after = np.minimum(right, bounds[sequence + 1] - first - lengths)

        # Each range becomes three: zeros, rows of its sequence, and zeros.
        zeros = np.full_like(first, self.total)
        padded = HeldRanges(
            holders.repeat(3),
            np.column_stack([zeros, first - before, zeros]).ravel(),
            np.column_stack([left - before, before + lengths + after, right - after]).ravel(),
        )
        local_lengths = lengths[holders == self.group.rank]
        own = indices_of(offsets_of(local_lengths + left + right), local_lengths)
        return Layout(self.group, padded, self.total), self.meter.tensor(own)


class _Transfers(NamedTuple):
    """The ranges of a move's target in their order, cut so that each has one origin."""

    senders: Array  # `NOBODY` for zeros
    receivers: Array
    rows: Array  # where each begins in its sender's shard
    lengths: Array


def _transfers(source: Layout, target: Layout) -> _Transfers:
    holders, first, lengths = source.ranges
    wanted = target.ranges
    low = int(wanted.first.min(initial=0))
    high = int((wanted.first + wanted.lengths).max(initial=source.total))
    # The number of the source's range at each row. Zeros have the number after the last.
    numbers = Runs.scattered(first - low, lengths, np.arange(len(first)), high - low, len(first))
    pieces = numbers.cut(wanted.first - low, wanted.lengths)

    in_shard = offsets_of(lengths) - offsets_of(as_array(source.counts))[holders]
    rows = pieces.first + low + np.append(in_shard - first, 0)[pieces.values]
    senders = np.append(holders, NOBODY)[pieces.values]
    return _Transfers(senders, wanted.holders[pieces.ranges], rows, pieces.lengths)


class Route:
    """How a rank gets its rows of another layout: `join(x, exchange(x))`."""

    def __init__(self, source: Layout, transfers: _Transfers) -> None:
        group = self._group = source.group
        meter = source.meter
        meter.add(2 * _LIST_ITEM_BYTES * group.size)
        senders, receivers, rows, lengths = transfers
        crosses = (senders != receivers) & (senders != NOBODY)
        self._is_collective = bool(crosses.any())

        leaves = crosses & (senders == group.rank)
        self._send = _sum_by_rank(receivers[leaves], lengths[leaves], group.size)
        self._leaving = meter.tensor(indices_of(rows[leaves], lengths[leaves]))

        is_local = receivers == group.rank
        senders = senders[is_local]
        rows = rows[is_local]
        lengths = lengths[is_local]
        arriving = crosses[is_local].nonzero()[0]
        arriving = arriving[senders[arriving].argsort(kind="stable")]
        rows[arriving] = offsets_of(lengths[arriving])
        self._receive = _sum_by_rank(senders[arriving], lengths[arriving], group.size)
        self.received = sum(self._receive)

        self._slices: list[list[int]] = []  # the sender, the first row and the length of each
        self._order: Tensor | None = None  # among own rows, those that arrive, and a row of zeros
        # In the backward pass, each slice of the shard costs as much as the whole shard.
        if len(rows) <= _SLICES_MAX and np.count_nonzero(senders == group.rank) == 1:
            self._slices = np.column_stack([senders, rows, lengths]).tolist()
        else:
            zero_row = source.count + self.received
            rows[arriving] += source.count
            rows[senders == NOBODY] = zero_row
            self._order = meter.tensor(np.minimum(indices_of(rows, lengths), zero_row))
        self._has_zeros = NOBODY in senders

    def exchange(self, x: Tensor, axis: int = 0) -> Tensor | None:
        """The rows that other ranks send, or None if no row changes rank at all. Collective."""
        if not self._is_collective:
            return None
        leaving = x.index_select(axis, upload(self._leaving, x.device)).movedim(axis, 0)
        arrived = self._group.exchange(leaving.contiguous(), self._send, self._receive)
        return arrived.movedim(0, axis)

    def join(self, x: Tensor, arrived: Tensor | None, axis: int = 0) -> Tensor:
        """This rank's rows in the target, as a new tensor.

        It depends on `arrived` even if that is empty, so all ranks join the backward exchange.
        """
        if self._order is None:
            return self._join_slices(x, arrived, axis)
        parts = [x] if arrived is None else [x, arrived]
        if self._has_zeros:
            parts.append(_zero_rows(x, axis, 1))
        rows = torch.cat(parts, axis) if parts[1:] else x
        return rows.index_select(axis, upload(self._order, x.device))

    def _join_slices(self, x: Tensor, arrived: Tensor | None, axis: int) -> Tensor:
        parts = [] if arrived is None or self.received else [arrived]
        for sender, first, length in self._slices:
            if sender == NOBODY:
                parts.append(_zero_rows(x, axis, length))
                continue
            rows = x if arrived is None or sender == self._group.rank else arrived
            parts.append(rows if length == rows.shape[axis] else rows.narrow(axis, first, length))
        return torch.cat(parts, axis)


def _zero_rows(x: Tensor, axis: int, count: int) -> Tensor:
    return x.new_zeros(*x.shape[:axis], count, *x.shape[axis + 1 :])


def _merged(ranges: HeldRanges) -> HeldRanges:
    """Drops empty ranges and joins consecutive ones, so that equal layouts have equal ranges."""
    is_used = ranges.lengths > 0
    holders, first, lengths = (column[is_used] for column in ranges)
    kept = changes(holders, first - offsets_of(lengths))
    return HeldRanges(holders[kept], first[kept], np.add.reduceat(lengths, kept))


def _sum_by_rank(ranks: Array, lengths: Array, size: int) -> list[int]:
    sums: list[int] = np.bincount(ranks, lengths, size).astype(np.int64).tolist()
    return sums
