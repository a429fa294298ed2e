"""Attention masks, described by a few numbers and never stored as a matrix."""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from seqsync import _c
from seqsync.errors import Error

Area = tuple[int, int, int, int] | tuple[int, int, int, int, Literal["causal"]]


@dataclass(frozen=True)
class Mask:
    """The keys of its own sequence that a query sees. Build one with the class methods."""

    kind: int
    first: int = 0
    second: int = 0
    areas: tuple[tuple[int, int, int, int], ...] = ()
    causal_areas: tuple[int, ...] = ()  # indices into `areas`
    tokens: int = 0  # the only length of a sequence that it fits, or 0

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
    def rectangles(cls, areas: Iterable[Area]) -> Mask:
        """Disjoint areas (query start, query end, key start, key end). Ends are exclusive.

        In an area with "causal" as a fifth item, a query sees only the keys at or before it.
        """
        listed = list(areas)
        for i, area in enumerate(listed):
            if len(area) < 4 or tuple(area[4:]) not in ((), ("causal",)):
                raise Error(
                    f"areas[{i}] is {area!r}, but must be (query start, query end, key start, "
                    'key end), optionally followed by "causal"'
                )
        listed.sort(key=lambda area: (area[0], area[2]))
        ends = tuple((area[0], area[1], area[2], area[3]) for area in listed)
        causal = tuple(i for i, area in enumerate(listed) if len(area) > 4)
        return cls(_c.MASK_RECTANGLES, 0, len(ends), ends, causal)

    @classmethod
    def shared_prompt(cls, prompt: int, answers: Iterable[int]) -> Mask:
        """A causal prompt of `prompt` tokens, followed by answers of the given lengths.

        Each answer sees the whole prompt, and itself causally.
        """
        if prompt < 1:
            raise Error(f"prompt is {prompt}, but must be at least 1")
        areas: list[Area] = [(0, prompt, 0, prompt, "causal")]
        end = prompt
        for i, length in enumerate(answers):
            if length < 1:
                raise Error(f"answers[{i}] is {length}, but must be at least 1")
            areas.append((end, end + length, end, end + length, "causal"))
            end += length
        if end > prompt:
            areas.append((prompt, end, 0, prompt))
        return replace(cls.rectangles(areas), tokens=end)


def describe(
    lengths: Sequence[int],
    context_lengths: Sequence[int],
    masks: Sequence[Mask],
    layer_masks: Mapping[int, Mask],
) -> _c.Batch:
    """Builds the C batch. `layer_masks` has one mask for all sequences in each spare space."""
    for i, (length, own) in enumerate(zip(lengths, masks, strict=True)):
        for mask in (own, *layer_masks.values()):
            if mask.tokens not in (0, length):
                raise Error(
                    f"the mask's prompt and answers have {mask.tokens} tokens, but sequence {i} "
                    f"has {length}"
                )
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
    if any(mask.causal_areas for mask in first_area):
        bands = array("q", [_c.BAND_NONE_LOW, _c.BAND_NONE_HIGH]) * batch.rectangle_count
        for mask, first in first_area.items():
            for area_index in mask.causal_areas:
                bands[2 * (first + area_index) + 1] = 0
        batch.bands = _structs(_c.Band, bands)
    return batch


def _structs(kind: Any, words: array[int]) -> Any:
    """`words` as a C array of `kind`, which keeps them alive."""
    return (kind * (len(words) * words.itemsize // ctypes.sizeof(kind))).from_buffer(words)
