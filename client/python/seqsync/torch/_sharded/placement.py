"""Which rank holds each index of the axes along which a tensor is split.

Equal blocks are not enough: attention deals tokens out by their cost, and a slice leaves each token
where it is. So a placement lists the rank of every index:

    placement = call.placement(torch.tensor([0, 1, 1, 0, NOBODY]))
    placement.local_indices           # [0, 3] on rank 0, and [1, 2] on rank 1
    placement.skips_padding  # True, as no rank computes index 4
"""

from __future__ import annotations

import ctypes
import functools
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._compat import unrecorded
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.layout import Layout

Axes = tuple[int, ...]

NOBODY = -1  # holds padding, which is not computed


class Placement:
    """`ranks` has one axis, or two that are split together, such as samples and tokens.

    An index is a position in the flattened `ranks`. A rank keeps its indices in ascending order.
    A `planned` placement comes from the daemon, and counts as balanced whatever its shards are.
    """

    def __init__(self, group: Group, ranks: Tensor, planned: bool = False) -> None:
        self.ranks = ranks.to("cpu", torch.int16).contiguous()
        self.shape = tuple(ranks.shape)
        self.total = ranks.numel()
        self.planned = planned
        data = ctypes.string_at(self.ranks.data_ptr(), self.ranks.nbytes) if self.total else b""
        self._key = self.shape, data, planned, group.size

        flat = self.ranks.flatten()
        computed = (flat != NOBODY).nonzero()[:, 0]
        counts = flat[computed].int().bincount(minlength=group.size).tolist()
        indices_by_rank = computed[flat[computed].argsort(stable=True)].split(counts)
        self.layout = Layout(group, indices_by_rank, self.total)
        self.skips_padding = len(computed) < self.total
        self.balanced = planned or is_balanced(max(counts), sum(counts), group.size)

        self.local_indices = self.layout.local_indices  # the indices of this rank
        self.count = len(self.local_indices)
        # The sizes of this rank's shard along the split axes.
        self.sizes: tuple[int, ...] = (self.count,) if len(self.shape) == 1 else (1, self.count)
        # The first index of this rank, if each rank has one range.
        self.first: int | None = None
        if all(map(_is_range, indices_by_rank)):
            self.first = int(self.local_indices[0]) if self.count else 0

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Placement) and self._key == other._key)

    @functools.cached_property
    @unrecorded
    def is_sorted(self) -> bool:
        """Whether the shards of all ranks, end to end, are the whole tensor."""
        return not self.skips_padding and bool((self.ranks.flatten().diff() >= 0).all())

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def skipped(self) -> Tensor:
        """The indices of the padding that no rank computes."""
        return (self.ranks.flatten() == NOBODY).nonzero()[:, 0]

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def rows(self) -> Tensor:
        """For each index of this rank, its row in the shard."""
        rows = torch.zeros(self.total, dtype=torch.int64, device="cpu")
        rows[self.local_indices] = torch.arange(self.count, device="cpu")
        return rows

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def coordinates(self) -> tuple[Tensor, Tensor]:
        """The positions of this rank's indices along each of two axes."""
        return self.local_indices // self.shape[-1], self.local_indices % self.shape[-1]


class Split(NamedTuple):
    """How a tensor is sharded: along which of its axes, and which rank has each index there."""

    axes: Axes
    placement: Placement


REPLICATED = (), None  # the axes and the placement of a tensor that is whole on every rank
# A `Split`, or `REPLICATED`.
SplitOrWhole = tuple[Axes, Placement | None]


def is_balanced(largest: int, total: int, ranks: int) -> bool:
    """Whether the `largest` shard exceeds the mean shard by at most a quarter."""
    return 4 * largest * ranks <= 5 * total


def deciding_axis(ranks: Tensor) -> tuple[int, Tensor] | None:
    """Returns the last axis that alone decides the rank, if any, and the ranks along it."""
    for axis in reversed(range(ranks.dim())):
        index = [slice(1)] * ranks.dim()
        index[axis] = slice(None)
        line = ranks[tuple(index)]
        can_decide = ranks.shape[axis] > 1 or ranks.numel() == 1
        if can_decide and (ranks == line).all():
            return axis, line.flatten()
    return None


def _is_range(indices: Tensor) -> bool:
    """Whether the ascending `indices` are consecutive."""
    return len(indices) == 0 or int(indices[-1] - indices[0]) + 1 == len(indices)
