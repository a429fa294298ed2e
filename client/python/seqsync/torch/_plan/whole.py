"""The sequences of a head group that has all of their tokens.

Its attention needs no K/V of other ranks and no merge, so any attention function can compute it.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._plan.indices import Ranges
from seqsync.torch._plan.mask import Mask, is_window

_FULL = Mask.full()
_CAUSAL = Mask.causal()


class Run(NamedTuple):
    """Consecutive sequences with one length and one mask, which can form a dense batch."""

    samples: int
    length: int
    left: int  # the most keys that a query sees before itself
    right: int

    @property
    def is_causal(self) -> bool:
        return self.left == self.length - 1 and self.right == 0 and self.length > 1

    @property
    def is_full(self) -> bool:
        return self.left == self.right == self.length - 1


class WholeSequences:
    """Sequences that lie end to end, each with a full or causal mask or a window."""

    def __init__(self, runs: list[Run]) -> None:
        self.runs = runs
        self.masks: dict[Hashable, Any] = {}  # as attention functions take them, for all layers

    @classmethod
    def find(
        cls, lengths: Sequence[int], masks: Sequence[Mask], tokens: Ranges
    ) -> WholeSequences | None:
        """Returns the sequences of the ascending `tokens`, unless one is cut or has other masks."""
        bounds = torch.tensor([0, *lengths], device="cpu").cumsum(0)
        held = tokens.count_below(bounds).diff()
        (numbers,) = held.nonzero(as_tuple=True)
        if not len(numbers) or not torch.equal(held[numbers], bounds.diff()[numbers]):
            return None
        runs = []
        for (length, mask), equal in itertools.groupby(
            (lengths[i], masks[i]) for i in numbers.tolist()
        ):
            last = length - 1
            if is_window(mask):
                sides = min(mask.first, last), min(mask.second, last)
            elif mask in (_FULL, _CAUSAL):
                sides = last, last if mask == _FULL else 0
            else:
                return None
            runs.append(Run(len([*equal]), length, *sides))
        return cls(runs)

    @functools.cached_property
    def lengths(self) -> list[int]:
        return [run.length for run in self.runs for _ in range(run.samples)]

    @functools.cached_property
    def longest(self) -> int:
        return max(run.length for run in self.runs)

    @functools.cached_property
    def scores(self) -> int:
        """The number of attention weights of one head, hidden ones included."""
        return sum(run.samples * run.length**2 for run in self.runs)

    @functools.cached_property
    def has_window(self) -> bool:
        return not all(run.is_causal or run.is_full for run in self.runs)

    def has_sides(self, left: int | None, right: int | None) -> bool:
        """Returns whether each query sees so many keys before and after itself. None is all."""

        def clip(side: int | None, run: Run) -> int:
            return run.length - 1 if side is None else min(side, run.length - 1)

        return all(
            (run.left, run.right) == (clip(left, run), clip(right, run)) for run in self.runs
        )

    def starts(self) -> Tensor:
        """Returns the first token of each sequence and then the end, in int32."""
        return torch.tensor([0, *self.lengths], device="cpu").cumsum(0).int()

    def key_ranges(self) -> Tensor:
        """Returns the first and the last key of each query, as [2, tokens]."""
        runs = torch.tensor(self.runs, device="cpu")
        sequences = runs[:, 1:].repeat_interleave(runs[:, 0], 0)
        lengths = sequences[:, 0]
        length, left, right = sequences.repeat_interleave(lengths, 0).t()
        start = (lengths.cumsum(0) - lengths).repeat_interleave(lengths)
        query = torch.arange(len(start), device="cpu")
        first = torch.maximum(query - left, start)
        last = torch.minimum(query + right, start + length - 1)
        return torch.stack([first, last])
