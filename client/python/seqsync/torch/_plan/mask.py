"""Attention masks, described by a few numbers and never stored as a matrix."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import operator
from array import array
from collections.abc import Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass, replace
from typing import Any, Literal

from seqsync import _c
from seqsync.errors import Error

TOKENS_MAX = _c.TOKENS_MAX
AREAS_MAX = 1024

Area = tuple[int, int, int, int] | tuple[int, int, int, int, Literal["causal"]]


@dataclass(frozen=True)
class Mask:
    """Says which keys of its own sequence a query sees. Create one with a class method.

    Example:
        from seqsync.torch import Mask
        text, video = Mask.window(1023), Mask.blocks(256, prefix=77)
        with seqsync.torch.Context(torch.nn.Module()).step([3000, 77 + 4 * 256], [text, video]):
            pass
    """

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
        """A sliding window around the query.

        Args:
            left: The number of keys before the query.
            right: The number of keys after the query.

        Raises:
            Error: An argument is negative or not an int.
        """
        return cls(
            _c.MASK_WINDOW,
            _count("window", "left", min(left, TOKENS_MAX), 0),
            _count("window", "right", min(right, TOKENS_MAX), 0),
        )

    @classmethod
    def blocks(cls, size: int, prefix: int = 0) -> Mask:
        """Block-causal: a prefix, then blocks that see themselves and all before.

        `blocks(1, prefix)` is the mask of a prefix language model.

        Args:
            size: The tokens of each block.
            prefix: The tokens before the first block, which all see each other.

        Raises:
            Error: `size` is less than 1, or `prefix` is negative.
        """
        prefix = _count("blocks", "prefix", prefix, 0)
        size = _count("blocks", "size", size, 1)
        return cls(_c.MASK_BLOCKS, prefix, size)

    @classmethod
    def frames(cls, size: int) -> Mask:
        """Spatial attention: the keys of the query's own frame.

        Args:
            size: The tokens of each frame.

        Raises:
            Error: `size` is less than 1.
        """
        return cls(_c.MASK_SPATIAL, 0, _count("frames", "size", size, 1))

    @classmethod
    def rectangles(cls, areas: Iterable[Area]) -> Mask:
        """The keys in the listed areas of the attention matrix.

        Args:
            areas: 1 to 1,024 disjoint areas (query start, query end, key start, key end). Ends are
                exclusive. With "causal" as a fifth item, a query sees only the keys up to itself.

        Raises:
            Error: An area is malformed or empty, or two overlap.
        """
        listed = [_area(i, area) for i, area in enumerate(areas)]
        if not 1 <= len(listed) <= AREAS_MAX:
            raise Error(f"Mask.rectangles: {len(listed)} areas, but it takes 1 to {AREAS_MAX}")
        listed.sort(key=lambda area: (area[0], area[2]))
        for i, area in enumerate(listed):
            for other in itertools.islice(listed, i + 1, None):
                if other[0] >= area[1]:
                    break
                if area[2] < other[3] and other[2] < area[3]:
                    raise Error(f"Mask.rectangles: the areas {area} and {other} overlap")
        ends = tuple((area[0], area[1], area[2], area[3]) for area in listed)
        causal = tuple(i for i, area in enumerate(listed) if len(area) > 4)
        return cls(_c.MASK_RECTANGLES, 0, len(ends), ends, causal)

    @classmethod
    def shared_prompt(cls, prompt: int, answers: Iterable[int]) -> Mask:
        """A causal prompt, then answers that each see the prompt, and themselves causally.

        Args:
            prompt: The tokens of the prompt.
            answers: The tokens of each answer. With `prompt`, they add up to the sequence's length.

        Raises:
            Error: A length is less than 1, or there are more than 1,022 answers.
        """
        prompt = _count("shared_prompt", "prompt", prompt, 1)
        answers = list(answers)
        if len(answers) > AREAS_MAX - 2:
            raise Error(
                f"Mask.shared_prompt: {len(answers)} answers, but it takes at most {AREAS_MAX - 2}"
            )
        areas: list[Area] = [(0, prompt, 0, prompt, "causal")]
        end = prompt
        for i, length in enumerate(answers):
            length = _count("shared_prompt", f"answers[{i}]", length, 1)
            areas.append((end, end + length, end, end + length, "causal"))
            end += length
        if end > prompt:
            areas.append((prompt, end, 0, prompt))
        return replace(cls.rectangles(areas), tokens=end)

    def __repr__(self) -> str:
        if self.tokens:
            prompt, *answers = (self.areas[i][1] - self.areas[i][0] for i in self.causal_areas)
            return f"Mask.shared_prompt({prompt}, {answers})"
        areas = [(*x, "causal") if i in self.causal_areas else x for i, x in enumerate(self.areas)]
        calls = {
            _c.MASK_FULL: "full()",
            _c.MASK_CAUSAL: "causal()",
            _c.MASK_WINDOW: f"window({self.first}, {self.second})".replace(", 0)", ")"),
            _c.MASK_BLOCKS: f"blocks({self.second}, {self.first})".replace(", 0)", ")"),
            _c.MASK_SPATIAL: f"frames({self.second})",
            _c.MASK_RECTANGLES: f"rectangles({areas})",
        }
        return f"Mask.{calls[self.kind]}" if self.kind in calls else f"Mask({self.kind})"


def check_is_mask(mask: object) -> None:
    if not isinstance(mask, Mask):
        raise Error(f"mask is a {type(mask).__name__}; pass a Mask, such as Mask.causal()")


def is_window(mask: Mask) -> bool:
    return mask.kind == _c.MASK_WINDOW


def frame_size(mask: Mask) -> int | None:
    return mask.second if mask.kind == _c.MASK_SPATIAL else None


def _count(method: str, name: str, value: Any, least: int) -> int:
    with contextlib.suppress(TypeError):
        if least <= (number := operator.index(value)) <= TOKENS_MAX:
            return number
    raise Error(
        f"Mask.{method}: {name} is {value!r}, but must be an int from {least} to {TOKENS_MAX}"
    )


def _area(index: int, area: Area) -> Any:
    name = f"areas[{index}]"
    if not isinstance(area, Sized) or len(area) < 4 or tuple(area[4:]) not in ((), ("causal",)):
        raise Error(
            f"Mask.rectangles: {name} is {area!r}, but must be (query start, query end, key start, "
            'key end), optionally followed by "causal"'
        )
    q0, q1, k0, k1 = (_count("rectangles", f"{name}[{i}]", area[i], 0) for i in range(4))
    if q0 >= q1 or k0 >= k1 or (len(area) > 4 and k0 >= q1):
        raise Error(f"Mask.rectangles: {name} is {area!r}, in which no query sees a key")
    return q0, q1, k0, k1, *area[4:]


def describe(
    lengths: Sequence[int],
    context_lengths: Sequence[int],
    masks: Sequence[Mask],
    layer_masks: Mapping[int, Mask],
) -> _c.Batch:
    """Builds the C batch. `layer_masks` has one mask for all sequences in each spare space."""
    for index, (length, sequence_mask) in enumerate(zip(lengths, masks, strict=True)):
        for mask in (sequence_mask, *layer_masks.values()):
            _check_fits(mask, index, length)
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
        batch.bands = _structs(_c.Band, _bands(first_area, batch.rectangle_count))
    return batch


def _check_fits(mask: Mask, index: int, length: int) -> None:
    """Raises unless `mask` fits sequence `index`, which has `length` tokens."""
    if mask.tokens not in (0, length):
        raise Error(
            f"the mask's prompt and answers have {mask.tokens} tokens, but sequence {index} "
            f"has {length}"
        )
    if not mask.areas:
        return
    end = max(max(area) for area in mask.areas)
    if end > length:
        raise Error(
            f"an area of Mask.rectangles ends at token {end}, but sequence {index} has {length}"
        )


def _bands(first_area: Mapping[Mask, int], count: int) -> array[int]:
    """Returns the lowest and the highest diagonal of each of `count` rectangles.

    A causal one ends at diagonal 0. `first_area` has the index of each mask's first rectangle.
    """
    bands = array("q", [_c.BAND_NONE_LOW, _c.BAND_NONE_HIGH]) * count
    for mask, first in first_area.items():
        for area_index in mask.causal_areas:
            bands[2 * (first + area_index) + 1] = 0
    return bands


def _structs(kind: Any, words: array[int]) -> Any:
    """`words` as a C array of `kind`, which keeps them alive."""
    return (kind * (len(words) * words.itemsize // ctypes.sizeof(kind))).from_buffer(words)
