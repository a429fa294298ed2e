"""Describes the usual attention masks with a few numbers for each document, and none for a token.

A query sees the valid keys of its own document within a window. For two packed causal documents of
3 and 2 tokens, and then one token of padding:

    Documents(tokens=6, starts=[0, 3], left=6, right=0, valid=Runs([1, 0], [5, 1]))

Indices are those of the flattened batch. Flags, such as `valid`, are runs of 0 and 1.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.runs import Array, Pieces, Runs, as_array, offsets_of


def flags_of(mask: Tensor) -> Runs:
    """Returns where the flattened `mask` is not zero."""
    return runs_of(mask.bool())


def runs_of(x: Tensor) -> Runs:
    """Encodes the flattened `x` on the host. On a GPU, that would take three waits, not one."""
    return Runs(*torch.unique_consecutive(x.cpu(), return_counts=True))


def mask_of(flags: Runs, tokens: int) -> Tensor:
    """Returns `flags` as [samples, tokens]."""
    return torch.from_numpy(flags.values.astype(bool).repeat(flags.lengths)).view(-1, tokens)


def combine(function: Callable[[Array, Array], Array], a: Runs, b: Runs) -> Runs:
    """Applies an element-wise `function` to two lists."""
    a_values, b_values, lengths = a.aligned(b)
    return Runs(function(a_values, b_values), lengths)


def without(flags: Runs, others: Runs) -> Runs:
    """As `flags & ~others`."""
    return combine(np.greater, flags, others)


def starts_of(differs: Tensor) -> Array:
    """Returns the first token of each document.

    `differs` is [samples, tokens - 1], and true where the next token begins a document.
    """
    samples, gaps = differs.shape
    tokens = gaps + 1
    sample, column = as_array(differs.cpu().nonzero()).T
    return np.sort(np.append(np.arange(samples) * tokens, sample * tokens + column + 1))


def shifts_of(first: Array, lengths: Array) -> Runs:
    """Returns for ranges that lie end to end how far each index is from its position."""
    return Runs(first - offsets_of(lengths), lengths)


class Sequences(NamedTuple):
    """A batch as the planner takes it: sequences that do not see each other."""

    lengths: list[int]
    masks: list[Mask]
    shifts: Runs  # their token i has the index `i + shifts[i]` in the flattened batch


@dataclass(frozen=True, eq=False)
class Documents:
    """A query sees the `valid` keys of its document, from `left` before it to `right` after it."""

    tokens: int  # of a sample
    starts: Array  # ascending; every sample begins a document
    left: int
    right: int
    valid: Runs
    padding_has_keys: bool = True  # in FlashAttention, a padded query sees nothing

    @classmethod
    def unpacked(cls, tokens: int, causal: bool, valid: Runs) -> Documents:
        """Returns one document for each sample, without a window."""
        starts = np.arange(0, valid.total, tokens)
        return cls(tokens, starts, tokens, 0 if causal else tokens, valid)

    @property
    def samples(self) -> int:
        return self.valid.total // self.tokens

    @property
    def lengths(self) -> Array:
        return np.diff(self.starts, append=self.valid.total)

    @property
    def key(self) -> Hashable:
        """Is equal for equal descriptions."""
        window = self.left, self.right
        return self.tokens, self.starts.tobytes(), window, self.valid.key, self.padding_has_keys

    def expand(self, samples: int) -> Documents:
        """Repeats a single sample."""
        if samples == self.samples:
            return self
        starts = np.arange(samples)[:, None] * self.tokens + self.starts
        return replace(self, starts=starts.ravel(), valid=self.valid.tile(samples))

    def pairs(self) -> int:
        """Returns the number of pairs of a query and a key. Padding counts if it has keys."""
        lengths = self.lengths if self.padding_has_keys else self._pieces(self.valid).lengths
        pairs = lengths * lengths
        for reach in (self.left, self.right):
            beyond = (lengths - 1 - reach).clip(0)
            pairs -= beyond * (beyond + 1) // 2
        return int(pairs.sum())

    def sequences(self, computed: Runs, gives_zeros: bool) -> Sequences | None:
        """Returns the valid tokens of each document as a sequence, if that is all of attention.

        With `gives_zeros`, `computed` queries without keys can be left out.
        """
        if min(self.left, self.right) < 0 or self.left == self.right == 0:
            return None  # such a window may cut a document into several sequences
        padding = without(computed, self.valid)
        if padding.values.any() and (not gives_zeros or self._sees_keys(padding)):
            return None
        pieces = self._pieces(self.valid)
        lengths = Runs(pieces.ranges, pieces.lengths).lengths
        if len(lengths) == 0:
            return None
        has_holes = len(lengths) < len(pieces.lengths)
        has_window = any(0 < reach < self.tokens - 1 for reach in (self.left, self.right))
        if has_holes and has_window:  # which counts the padding inside it
            return None
        masks = [self._simplest_mask(int(lengths.max()))] * len(lengths)
        return Sequences(lengths.tolist(), masks, shifts_of(pieces.first, pieces.lengths))

    def _pieces(self, flags: Runs) -> Pieces:
        """Returns the ranges of flagged tokens in each document."""
        pieces = flags.cut(self.starts, self.lengths)
        is_flagged = pieces.values == 1
        return Pieces(*(column[is_flagged] for column in pieces))

    def _sees_keys(self, padding: Runs) -> bool:
        """Returns whether any of these padded queries sees a key."""
        if not self.padding_has_keys:
            return False
        document, _, first, lengths = self._pieces(padding)
        start = self.starts[document]
        low = np.maximum(start, first - self.left)
        high = np.minimum(start + self.lengths[document], first + lengths + self.right)
        return bool(self.valid.cut(low, high - low).values.any())

    def _simplest_mask(self, longest: int) -> Mask:
        farthest = longest - 1
        if self.left >= farthest and min(self.right, farthest) == 0:
            return Mask.causal()
        if min(self.left, self.right) >= farthest:
            return Mask.full()
        return Mask.window(min(self.left, farthest), min(self.right, farthest))
