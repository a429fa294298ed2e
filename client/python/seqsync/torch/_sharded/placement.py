"""Which rank holds each index of the axes along which a tensor is split.

Equal blocks are not enough: attention deals tokens out by their cost, and a slice leaves each token
where it is. So a placement lists the rank of every index, in run-length encoding:

    placement = call.placement(Runs([0, 1, 0, NOBODY], lengths=[1, 2, 1, 1]))
    placement.local_indices  # [0, 3] on rank 0, and [1, 2] on rank 1
    placement.skips_padding  # True, as no rank computes index 4
"""

from __future__ import annotations

import enum
import functools
import math
import operator
import statistics
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from torch import Tensor

from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._plan.runs import Integers, Runs, Shares, as_array, indices_of, offsets_of
from seqsync.torch._plan.tables import Meter
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.layout import NOBODY as NOBODY
from seqsync.torch._transport.layout import HeldRanges, Layout

Axes = tuple[int, ...]


class Basis(enum.IntEnum):
    """Why the ranks hold these indices. Of two operands, that with the lesser basis moves."""

    PATCHES = 0  # a patch embedding gave unequal shards; see `_plan_patches` in rules/shapes.py
    SHAPES = 1  # the usual case
    PLAN = 2  # the daemon has planned attention so
    # Likewise, for attention that joins streams such as text and video. Each layer cuts them apart
    # and joins them again, so their slices and concatenations keep this basis.
    JOINT_PLAN = 3


class Placement:
    """`shape` has one axis, or two that are split together, such as samples and tokens.

    An index is a position in the flattened `shape`. A rank keeps its indices in ascending order.
    A `planned` placement comes from the daemon, and counts as balanced whatever its shards are.
    """

    def __init__(
        self,
        group: Group,
        runs: Runs,
        shape: tuple[int, ...],
        basis: Basis,
        meter: Meter,
        shares: Shares = (),
    ) -> None:
        self.runs = runs
        self.shape = shape
        self.total = runs.total
        self.basis = basis
        self.planned = basis >= Basis.PLAN
        self.meter = meter
        self._key = shape, runs.key, basis, group.size
        meter.add(runs.nbytes)

        by_rank = runs.values.argsort(kind="stable")
        by_rank = by_rank[runs.values[by_rank] != NOBODY]
        ranges = HeldRanges(runs.values[by_rank], runs.starts[by_rank], runs.lengths[by_rank])
        self.layout = Layout(group, ranges, self.total, meter)
        counts = self.layout.counts
        self.skips_padding = sum(counts) < self.total
        largest: float = max(counts)
        if shares:  # It counts as the shard of a rank with the mean share.
            largest = max(map(operator.truediv, counts, shares)) * statistics.mean(shares)
        self.balanced = self.planned or is_balanced(largest, sum(counts), group.size)

        self.count = self.layout.count
        # The sizes of this rank's shard along the split axes.
        self.sizes: tuple[int, ...] = (self.count,) if len(self.shape) == 1 else (1, self.count)
        # The first index of this rank, if each rank has one range.
        self.first: int | None = None
        if np.diff(ranges.holders).all():
            first, _ = self.layout.local_ranges
            self.first = int(first[0]) if self.count else 0

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Placement) and self._key == other._key)

    @functools.cached_property
    def local_indices(self) -> Tensor:
        """The indices of this rank."""
        return self.layout.local_indices

    @functools.cached_property
    @unrecorded
    def ranks(self) -> Tensor:
        """The rank of every index. Its cost grows with the whole tensor, unlike that of `runs`."""
        ranks = self.runs.values.astype(np.int16).repeat(self.runs.lengths)
        return self.meter.tensor(ranks.reshape(self.shape))

    @functools.cached_property
    @unrecorded
    def is_sorted(self) -> bool:
        """Whether the shards of all ranks, end to end, are the whole tensor."""
        return not self.skips_padding and bool((np.diff(self.runs.values) > 0).all())

    @functools.cached_property
    @unrecorded
    def skipped(self) -> Tensor:
        """The indices of the padding that no rank computes."""
        runs = self.runs
        is_skipped = runs.values == NOBODY
        return self.meter.tensor(indices_of(runs.starts[is_skipped], runs.lengths[is_skipped]))

    @functools.cached_property
    @unrecorded
    def coordinates(self) -> tuple[Tensor, Tensor]:
        """The positions of this rank's indices along each of two axes."""
        outer, inner = np.divmod(indices_of(*self.layout.local_ranges), self.shape[-1])
        return self.meter.tensor(outer), self.meter.tensor(inner)

    @unrecorded
    def rows_of(self, indices: Integers) -> Tensor:
        """Returns the row in the shard for each of `indices`, which this rank must hold."""
        indices = as_array(indices)
        first, lengths = self.layout.local_ranges
        shifts = offsets_of(lengths) - first
        return self.meter.tensor(indices + shifts[first.searchsorted(indices, "right") - 1])


class Split(NamedTuple):
    """How a tensor is sharded: along which of its axes, and which rank has each index there."""

    axes: Axes
    placement: Placement


REPLICATED = (), None  # the axes and the placement of a tensor that is whole on every rank
# A `Split`, or `REPLICATED`.
SplitOrWhole = tuple[Axes, Placement | None]


def basis_of_parts(*placements: Placement) -> Basis:
    """Returns the basis of a slice of one placement, or of the concatenation of several."""
    is_joint = all(placement.basis is Basis.JOINT_PLAN for placement in placements)
    return Basis.JOINT_PLAN if is_joint else Basis.SHAPES


def is_balanced(largest: float, total: int, ranks: int) -> bool:
    """Whether the `largest` shard exceeds the mean shard by at most a quarter."""
    return 4 * largest * ranks <= 5 * total


def broadcast_ranks(ranks: Runs, axis: int, shape: Sequence[int]) -> Runs:
    """Returns the ranks of all indices of `shape`, given those along `axis`."""
    return ranks.stretch(math.prod(shape[axis + 1 :])).tile(math.prod(shape[:axis]))


def deciding_axis(ranks: Runs, shape: Sequence[int]) -> tuple[int, Runs] | None:
    """Returns the last axis that alone decides the rank, if any, and the ranks along it."""
    for axis in reversed(range(len(shape))):
        if shape[axis] == 1 and ranks.total > 1:
            continue
        stride = math.prod(shape[axis + 1 :])
        line = ranks.slice(0, shape[axis] * stride, stride)
        # Counting first avoids a broadcast with far more runs than `ranks` has.
        changes = (len(line.values) - 1) * math.prod(shape[:axis])
        if changes < len(ranks.values) and broadcast_ranks(line, axis, shape).key == ranks.key:
            return axis, line
    return None
