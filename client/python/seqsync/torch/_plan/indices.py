"""Lists of indices that are stored as ranges, so that their cost is independent of their length."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan.runs import as_array, cut_ranges, indices_of


def arange(count: int) -> Tensor:
    return torch.arange(count, device="cpu")


def expand(first: Tensor, count: Tensor) -> Tensor:
    """As `indices_of`, for tensors."""
    return torch.from_numpy(indices_of(as_array(first), as_array(count)))


class Ranges:
    """The list `expand(first, count)`, or its reverse. Its tensors are on the host."""

    def __init__(self, first: Tensor, count: Tensor, is_reversed: bool = False) -> None:
        is_used = count > 0
        first = first[is_used]
        count = count[is_used]
        offsets = count.cumsum(0) - count
        follows_gap = F.pad(first.diff() != count[:-1], (1, 0), value=True)[: len(first)]
        self.is_reversed = is_reversed
        self.total = int(count.sum())
        self.first = first[follows_gap]
        self.offsets = offsets[follows_gap]  # the position of each range in the list
        self.count = self.offsets.diff(append=first.new_tensor([self.total]))
        self.shifts = self.first - self.offsets  # an index minus its position

    @classmethod
    def up_to(cls, count: int) -> Ranges:
        return cls(*torch.tensor([[0], [count]], device="cpu"))

    def unless_all(self, count: int) -> Ranges | None:
        """Returns None if the list, whose indices are below `count`, is `range(count)`."""
        ascends = not self.is_reversed or count == 1
        return None if ascends and len(self.first) == 1 and self.total == count else self

    # The methods below are for lists that are not reversed.

    def followed_by(self, other: Ranges) -> Ranges:
        return Ranges(torch.cat([self.first, other.first]), torch.cat([self.count, other.count]))

    def sort(self) -> tuple[Ranges, Ranges]:
        """As `Tensor.sort`, for a list without repetitions."""
        first, order = self.first.sort()
        return Ranges(first, self.count[order]), Ranges(self.offsets[order], self.count[order])

    def count_below(self, values: Tensor) -> Tensor:
        """As `torch.searchsorted`, for an ascending list."""
        if not self.total:
            return torch.zeros_like(values)
        at = (torch.searchsorted(self.first, values, right=True) - 1).clamp(min=0)
        return self.offsets[at] + (values - self.first[at]).clamp(min=0).minimum(self.count[at])

    def take(self, positions: Ranges) -> Ranges:
        """As `Tensor.take`."""
        wanted = as_array(positions.first), as_array(positions.count)
        own = as_array(self.offsets), as_array(self.offsets + self.count)
        _, at, start, count = map(torch.from_numpy, cut_ranges(*wanted, *own))
        return Ranges(start + self.shifts[at], count, positions.is_reversed)
