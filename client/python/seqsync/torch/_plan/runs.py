"""Lists of integers in run-length encoding, whose cost is independent of their length.

    Runs([0, 1, 0], [2, 3, 1])  # the list 0 0 1 1 1 0

The arrays are short, so they are NumPy's, whose calls cost much less than PyTorch's.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

Array = NDArray[np.int64]
Integers = Array | Tensor | Sequence[int]


def as_array(x: Integers) -> Array:
    return np.asarray(x.cpu().numpy() if isinstance(x, Tensor) else x, dtype=np.int64)


def offsets_of(count: Array) -> Array:
    """Returns where each range begins if the ranges lie end to end."""
    offsets: Array = count.cumsum() - count
    return offsets


def indices_of(first: Array, count: Array) -> Array:
    """Returns the integers of the ranges that begin at `first`, end to end."""
    shifts = (first - offsets_of(count)).repeat(count)
    return np.arange(len(shifts)) + shifts


def changes(*columns: Array) -> Array:
    """Returns position 0, and those at which some column differs from its previous entry."""
    differs = np.zeros(len(columns[0]), dtype=bool)
    differs[:1] = True
    for column in columns:
        differs[1:] |= column[1:] != column[:-1]
    return differs.nonzero()[0]


def cut_ranges(
    first: Array, count: Array, starts: Array, ends: Array
) -> tuple[Array, Array, Array, Array]:
    """Cuts ranges at the bounds of runs that lie end to end, from `starts` to `ends`.

    For each piece, it returns the numbers of its range and its run, its start and its length.
    """
    stop = first + count
    first_run = ends.searchsorted(first, "right")
    run_count = np.where(count > 0, starts.searchsorted(stop) - first_run, 0)
    runs = indices_of(first_run, run_count)
    ranges = np.arange(len(first)).repeat(run_count)
    start = np.maximum(first[ranges], starts[runs])
    end = np.minimum(stop[ranges], ends[runs])
    return ranges, runs, start, end - start


class Pieces(NamedTuple):
    """Ranges that are cut so that each piece lies within one run."""

    ranges: Array  # the number of the range that each piece is from
    values: Array
    first: Array
    lengths: Array


# The proportions in which the ranks get tokens. It is empty for equal ones.
Shares = tuple[int, ...]


class Runs:
    """The list `values.repeat(lengths)`. No run is empty, and adjacent runs differ."""

    def __init__(self, values: Integers, lengths: Integers) -> None:
        lengths = as_array(lengths)
        is_used = lengths > 0
        values = as_array(values)[is_used]
        distinct = changes(values)
        self.values: Array = values[distinct]
        self.lengths: Array = np.add.reduceat(lengths[is_used], distinct)
        self.ends: Array = self.lengths.cumsum()
        self.starts: Array = self.ends - self.lengths
        self.total = int(self.ends[-1]) if len(distinct) else 0

    @classmethod
    def of(cls, table: Integers) -> Runs:
        """Encodes the flattened `table`."""
        values = as_array(table).ravel()
        starts = changes(values)
        return cls(values[starts], np.diff(starts, append=len(values)))

    @classmethod
    def blocks(cls, length: int, count: int) -> Runs:
        """Returns the list `arange(length) * count // length`."""
        bounds = (np.arange(count + 1) * length + count - 1) // count
        return cls(np.arange(count), np.diff(bounds))

    @classmethod
    def in_proportion(cls, length: int, shares: Shares) -> Runs:
        """Cuts as the daemon's contiguous plan does, but leaves none of the runs empty."""
        count = len(shares)
        if length < count:
            return cls.blocks(length, count)
        total = sum(shares)
        bounds = (np.cumsum([0, *shares]) * length + total // 2) // total
        spare = np.clip(bounds - np.arange(count + 1), 0, length - count)
        return cls(np.arange(count), np.diff(np.maximum.accumulate(spare)) + 1)

    @classmethod
    def shares(cls, length: int, count: int) -> Runs:
        """As `blocks`, but the longer runs come first, as in the daemon's contiguous plan."""
        share, longer = divmod(length, count)
        return cls(np.arange(count), share + (np.arange(count) < longer))

    @classmethod
    def cat(cls, parts: Sequence[Runs]) -> Runs:
        values = np.concatenate([part.values for part in parts])
        return cls(values, np.concatenate([part.lengths for part in parts]))

    @classmethod
    def scattered(
        cls, first: Integers, count: Integers, values: Integers, total: int, fill: int
    ) -> Runs:
        """Returns a list with `values` in disjoint ranges of any order, and `fill` elsewhere."""
        first = as_array(first)
        count = as_array(count)
        order = first.argsort(kind="stable")
        order = order[count[order] > 0]
        bounds = np.column_stack([first, first + count])[order].ravel()
        with_gaps = np.full(len(bounds) + 1, fill)
        with_gaps[1::2] = as_array(values)[order]
        runs = cls(with_gaps, np.diff(bounds, prepend=0, append=total))
        assert runs.total == total, "the ranges overlap, or lie outside the list"
        return runs

    @functools.cached_property
    def key(self) -> bytes:
        """Is equal for equal lists."""
        return self.values.tobytes() + self.lengths.tobytes()

    @property
    def nbytes(self) -> int:
        """The size of the four arrays and the key."""
        return 6 * self.values.nbytes

    def table(self) -> Array:
        return self.values.repeat(self.lengths)

    def cut(self, first: Array, count: Array) -> Pieces:
        """Cuts ranges of positions wherever the value changes."""
        ranges, runs, start, lengths = cut_ranges(first, count, self.starts, self.ends)
        return Pieces(ranges, self.values[runs], start, lengths)

    def take(self, first: Integers, count: Integers) -> Runs:
        """As `table[indices_of(first, count)]`."""
        pieces = self.cut(as_array(first), as_array(count))
        return Runs(pieces.values, pieces.lengths)

    def slice(self, start: int, stop: int, step: int = 1) -> Runs:
        """As `table[start:stop:step]`, for arguments that are not negative."""
        taken = (self.ends.clip(start, max(start, stop)) - start + step - 1) // step
        return Runs(self.values, np.diff(taken, prepend=0))

    def stretch(self, times: int) -> Runs:
        """Repeats each entry."""
        return Runs(self.values, self.lengths * times)

    def tile(self, times: int) -> Runs:
        """Repeats the whole list."""
        if len(self.values) == 1:
            return self.stretch(times)
        return Runs(np.tile(self.values, times), np.tile(self.lengths, times))

    def aligned(self, other: Runs) -> tuple[Array, Array, Array]:
        """Returns the values of two equally long lists in their common runs, and the lengths."""
        pieces = other.cut(self.starts, self.lengths)
        return self.values[pieces.ranges], pieces.values, pieces.lengths

    def replace(self, value: int, others: Runs) -> Runs:
        """As `table[table == value] = others`, on a copy."""
        is_replaced = self.values == value
        in_others = self.total + offsets_of(self.lengths * is_replaced)
        first = np.where(is_replaced, in_others, self.starts)
        return Runs.cat([self, others]).take(first, self.lengths)
