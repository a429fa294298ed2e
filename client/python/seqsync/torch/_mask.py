"""Attention masks, described by a few numbers and never stored as a matrix."""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from seqsync import _c


@dataclass(frozen=True)
class Mask:
    """The keys of its own sequence that a query sees. Build one with the class methods."""

    kind: int
    first: int = 0
    second: int = 0
    areas: tuple[tuple[int, int, int, int], ...] = ()

    @classmethod
    def full(cls) -> Mask:
        """All keys."""
        return cls(_c.MASK_FULL)

    @classmethod
    def causal(cls) -> Mask:
        """The keys at or before the query."""
        return cls(_c.MASK_CAUSAL)

    @classmethod
    def window(cls, left: int, right: int = 0) -> Mask:
        """The keys from `left` tokens before the query to `right` tokens after it."""
        return cls(_c.MASK_WINDOW, min(left, _c.TOKENS_MAX), min(right, _c.TOKENS_MAX))

    @classmethod
    def blocks(cls, size: int, prefix: int = 0) -> Mask:
        """Block-causal: a prefix, then blocks of `size` tokens that see themselves and all before.

        `blocks(1, prefix)` is the mask of a prefix language model.
        """
        return cls(_c.MASK_BLOCKS, prefix, size)

    @classmethod
    def frames(cls, size: int) -> Mask:
        """Spatial attention: the keys of the query's own frame of `size` tokens."""
        return cls(_c.MASK_SPATIAL, 0, size)

    @classmethod
    def rectangles(cls, areas: Iterable[tuple[int, int, int, int]]) -> Mask:
        """Disjoint areas (query start, query end, key start, key end). Ends are exclusive."""
        ordered = tuple(sorted(areas, key=lambda area: (area[0], area[2])))
        return cls(_c.MASK_RECTANGLES, 0, len(ordered), ordered)


def describe(
    lengths: Sequence[int],
    context_lengths: Sequence[int],
    masks: Sequence[Mask],
    layer_masks: Mapping[int, Mask],
) -> _c.Batch:
    """Builds the C batch. `layer_masks` has one mask for all sequences in each spare space."""
    rectangles = array("q")
    first_area: dict[Mask, int] = {}

    def shape(mask: Mask) -> tuple[int, int, int]:
        if not mask.areas:
            return mask.first, mask.second, mask.kind
        if mask not in first_area:
            first_area[mask] = len(rectangles) // 4
            for area in mask.areas:
                rectangles.extend(area)
        return first_area[mask], mask.second, mask.kind

    # Structs are filled as columns of 64-bit words, which is much faster than through ctypes.
    # `mask` and `reserved` share a little-endian word.
    count = len(lengths)
    sequences = array("q", [0]) * (6 * count)
    sequences[0::6] = array("q", lengths)
    sequences[1::6] = array("q", context_lengths)
    shapes = [shape(mask) for mask in masks]
    for field, column in enumerate((2, 3, 5)):
        sequences[column::6] = array("q", [numbers[field] for numbers in shapes])
    batch = _c.Batch(ctypes.sizeof(_c.Batch), _structs(_c.Sequence, sequences), count)
    batch.context_role = _c.REPLICATED
    for space, mask in layer_masks.items():
        batch.masks[space] = _structs(_c.MaskShape, array("q", shape(mask)) * count)
    if rectangles:
        batch.rectangles = _structs(_c.Rectangle, rectangles)
        batch.rectangle_count = len(rectangles) // 4
    return batch


def _structs(kind: Any, words: array[int]) -> Any:
    """`words` as a C array of `kind`, which keeps them alive."""
    return (kind * (len(words) * words.itemsize // ctypes.sizeof(kind))).from_buffer(words)
