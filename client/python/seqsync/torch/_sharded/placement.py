"""Which rank holds each index of the axes along which a tensor is split."""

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
_IMBALANCE = 1.25  # the largest part over the mean part


class Placement:
    """`ranks` has one axis, or two that are split together, such as samples and tokens.

    An index is a position in the flattened `ranks`. A rank keeps its indices in ascending order.
    A `planned` owner comes from the daemon, and counts as balanced whatever its parts are.
    """

    def __init__(self, group: Group, ranks: Tensor, planned: bool = False) -> None:
        self.ranks = ranks.to("cpu", torch.int16).contiguous()
        self.shape, self.total, self.planned = tuple(ranks.shape), ranks.numel(), planned
        data = ctypes.string_at(self.ranks.data_ptr(), self.ranks.nbytes) if self.total else b""
        self._key = self.shape, data, planned, group.size
        flat = self.ranks.flatten()
        kept = (flat != NOBODY).nonzero()[:, 0]
        counts = flat[kept].int().bincount(minlength=group.size).tolist()
        held = kept[flat[kept].argsort(stable=True)].split(counts)
        self.layout = Layout(group, held, self.total)
        self.mine, self.count = self.layout.mine, len(self.layout.mine)
        self.skips_padding = len(kept) < self.total
        self.balanced = planned or max(counts) * group.size <= _IMBALANCE * sum(counts)
        self.sizes = (1, self.count)[-len(self.shape) :]  # of a part, along the split axes
        # The first index of this rank, if each rank has one range.
        dense = all(int(x[-1] - x[0]) + 1 == len(x) for x in held if len(x))
        self.first = (int(self.mine[0]) if self.count else 0) if dense else None

    def __hash__(self) -> int:
        return hash(self._key)

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Placement) and self._key == other._key)

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def skipped(self) -> Tensor:
        return (self.ranks.flatten() == NOBODY).nonzero()[:, 0]

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def rows(self) -> Tensor:
        """For each index of this rank, its row in the part."""
        rows = torch.zeros(self.total, dtype=torch.int64, device="cpu")
        rows[self.mine] = torch.arange(self.count, device="cpu")
        return rows

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def coordinates(self) -> tuple[Tensor, Tensor]:
        """Of this rank's indices, along each of two axes."""
        return self.mine // self.shape[-1], self.mine % self.shape[-1]


class Split(NamedTuple):
    """How a tensor is sharded: along which of its axes, and which rank has each index there."""

    axes: Axes
    placement: Placement


def deciding_axis(ranks: Tensor) -> tuple[int, Tensor] | None:
    """The last axis that alone decides the rank, if there is one, with its ranks."""
    for axis in reversed(range(ranks.dim())):
        line = ranks[tuple(slice(None if a == axis else 1) for a in range(ranks.dim()))]
        if (ranks.shape[axis] > 1 or ranks.numel() == 1) and bool((ranks == line).all()):
            return axis, line.flatten()
    return None
