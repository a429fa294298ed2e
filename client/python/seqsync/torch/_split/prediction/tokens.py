"""Predicts the tokens of a call before it runs, from those that earlier split calls have had.

    model(clip, prompt)     # the tokens have grown with the clip, whatever the prompt's size

Bytes would mislead, since a prompt or a mask may be the largest input. In doubt, a prediction is
too high. The call then gets a turn, which shows its tokens.
"""

from __future__ import annotations

import dataclasses
import math
from typing import NamedTuple

from torch import Tensor

from seqsync.torch._core import containers
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.unsplit_call import has_long_input
from seqsync.torch._sharded.call import MIN_TOKENS
from seqsync.torch._split.decision.fitting import PROMPT_TOKENS

_PROPORTIONAL = 1.1  # the most that tokens per element may vary, as strides and padding round
_LARGE_PICKLE = 1 << 16  # bytes, which may then be the frames of a clip
_PICKLE = "(all that is no tensor)"
_INPUTS_KEPT = 4096


class InputSize(NamedTuple):
    """Describes the size of one input of a call."""

    elements: int
    rows: int  # its own tokens, as those of a prompt
    most_tokens: float  # however a model may read it


Sizes = dict[str, InputSize]


def sizes_of(inputs: Inputs, pickled_bytes: int) -> Sizes:
    """Returns the size of each tensor among `inputs`, and of the rest if that may matter."""
    sizes = {name: _size_of(x) for name, x in tensors_of(inputs).items() if x.numel()}
    if pickled_bytes > _LARGE_PICKLE or not has_long_input(inputs):
        sizes[_PICKLE] = InputSize(max(pickled_bytes, 1), 0, math.inf)
    return sizes


class Shape(NamedTuple):
    """Holds all that the arguments of a call show of its memory."""

    sizes: Sizes
    samples: int  # the fewest that the shapes allow, with which attention has the most work
    integers: dict[str, int]  # the positive ones, such as `logits_to_keep`
    axes: frozenset[int]  # the lengths of all axes of its tensors
    flags: frozenset[tuple[str, bool]]  # which are given, and which are off; both may choose layers

    @classmethod
    def of(cls, inputs: Inputs, pickled_bytes: int) -> Shape:
        tensors = tensors_of(inputs)  # once, since a KV cache has many
        shapes = [x.shape for x in tensors.values()]
        samples = min((shape[0] for shape in shapes if len(shape) > 1), default=1)
        axes = frozenset(length for shape in shapes for length in shape)
        integers = {name: x for name, x in inputs.items() if type(x) is int and x > 0}
        given = {name: x for name, x in inputs.items() if x is not None}
        flags = frozenset((name, isinstance(x, int) and x <= 0) for name, x in given.items())
        return cls(sizes_of(dict(tensors), pickled_bytes), samples or 1, integers, axes, flags)

    def ratios_to(self, earlier: Shape) -> list[float]:
        """Returns the growth of each tensor, since memory may grow with any of them.

        A tiny one counts only if it has grown, as when it has a timestep for each pass.
        """
        ratios = []
        for name, size in self.sizes.items():
            old = earlier.sizes.get(name)
            has_grown = old is not None and size.elements > old.elements
            if (size.elements >= MIN_TOKENS or has_grown) and not _is_small_pickle(name, size):
                ratios.append(size.elements / old.elements if old else math.inf)
        return ratios

    def ratio_of(self, integer: str, earlier: Shape) -> float:
        """Returns the growth of an integer, which may be the length of each sample."""
        old = earlier.integers.get(integer, 0) * earlier.samples
        return self.integers[integer] * self.samples / old if old else math.inf

    def is_within(self, other: Shape) -> bool:
        """Returns whether this call is of the `other` one's kind, and is larger in nothing."""
        ratios = *self.ratios_to(other), *(self.ratio_of(x, other) for x in self.integers)
        return (self.flags, self.samples) == (other.flags, other.samples) and max(
            ratios, default=1
        ) <= 1


def is_longer_than_prompt(inputs: Inputs) -> bool:
    """Returns whether a sample among `inputs` may have more tokens than a prompt."""
    tensors = (x for x in tensors_of(inputs).values() if x.ndim > 1 and x.numel())
    return any(_size_of(x).most_tokens > PROMPT_TOKENS * len(x) for x in tensors)


def is_cache(name: str, x: object) -> bool:
    is_given = not (x is None or x is False or isinstance(x, Tensor))
    return containers.is_kv_cache(x) or (is_given and ("cache" in name or "past" in name))


def are_many(inputs: Inputs) -> bool:
    """Returns whether all samples together may have more tokens than one prompt."""
    tensors = (x for x in tensors_of(inputs).values() if x.numel())
    return any(_size_of(x).most_tokens > PROMPT_TOKENS for x in tensors)


def _size_of(x: Tensor) -> InputSize:
    elements = x.numel()
    if x.ndim < 2 or (x.ndim == 2 and not x.is_floating_point()):
        return InputSize(elements, elements, elements)
    channels = 1 if x.ndim == 2 else min(x.shape[1:3])  # they come before or after the tokens
    return InputSize(elements, elements // x.shape[-1], elements // channels)


def _is_small_pickle(name: str, size: InputSize) -> bool:
    """Beside an input that explains the tokens, it means only that the sample is very short."""
    return name == _PICKLE and size.elements <= _LARGE_PICKLE


def has_counted_prompt(sizes: Sizes, tokens: int, attended: int) -> bool:
    """Returns whether the counted `tokens` are a prompt's, since an image beside it has fewer."""
    embedded = [x for x in sizes.values() if x.elements > x.rows and x.most_tokens >= attended]
    return attended < tokens and len(embedded) > 1 and any(x.rows == tokens for x in embedded)


@dataclasses.dataclass
class _Seen:
    """Summarizes the sizes that one input has had in all split calls so far."""

    least_ratio: float  # of tokens to elements
    most_ratio: float
    least_elements: int
    most_elements: int

    @property
    def is_proportional(self) -> bool:
        return self.most_ratio <= _PROPORTIONAL * self.least_ratio

    def has_always_had(self, size: InputSize) -> bool:
        return self.least_elements == self.most_elements == size.elements


class TokenCounts:
    """Learns how the tokens of one module's calls follow from the sizes of their inputs."""

    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}
        self._joined = 0  # tokens that attention adds, such as a prompt's beside an image
        self._ranks: int | None = None  # if its parts attend to different tokens

    def add(self, sizes: Sizes, tokens: int, attended: set[int], ranks: int) -> None:
        """Notes a call whose split began with so many `tokens`, and those of its attention."""
        longest = max(attended, default=0)
        if not tokens and longest <= ranks:  # it has split nothing
            return
        tokens = tokens or longest
        self._joined = max(self._joined, longest - tokens)
        if len(attended) > 1:
            self._ranks = ranks
        for name, size in sizes.items():
            ratio = tokens / size.elements
            if seen := self._seen.get(name):
                seen.least_ratio = min(seen.least_ratio, ratio)
                seen.most_ratio = max(seen.most_ratio, ratio)
                seen.least_elements = min(seen.least_elements, size.elements)
                seen.most_elements = max(seen.most_elements, size.elements)
            elif len(self._seen) < _INPUTS_KEPT:
                self._seen[name] = _Seen(ratio, ratio, size.elements, size.elements)

    def fit_in_each_part(self, sizes: Sizes) -> bool:
        """Returns whether the call is short for each part of a model that has several.

        The text of a vision-language model may have fewer tokens, and still need more memory.

        So in such a model, each input that varies must be at most a share of its largest.
        """
        if self._ranks is None:
            return True
        for name, size in sizes.items():
            seen = self._seen.get(name)
            if seen and size.rows >= MIN_TOKENS and not seen.has_always_had(size):
                if size.elements * self._ranks > seen.most_elements:
                    return False
        return True

    def is_ambiguous(self, sizes: Sizes) -> bool:
        """Returns whether two inputs predict very different tokens. One more turn settles that.

        As long as all turns have had one length, a constant prompt explains them as well as a clip.
        """
        known = ((self._seen[name], size) for name, size in sizes.items() if name in self._seen)
        tokens = [seen.most_ratio * size.elements for seen, size in known if seen.is_proportional]
        return bool(tokens) and PROMPT_TOKENS < min(tokens) < max(tokens) / 2

    def predict(self, sizes: Sizes) -> float:
        """Returns the most tokens that a call may have, or infinity."""
        if not self._seen:
            return max(size.most_tokens for size in sizes.values())
        known = {name: self._seen[name] for name in sizes if name in self._seen}
        with_tokens = [name for name, seen in known.items() if seen.is_proportional]
        with_tokens = with_tokens or [x for x in known if not known[x].has_always_had(sizes[x])]
        if not with_tokens:
            return math.inf
        tokens = max(known[name].most_ratio * sizes[name].elements for name in with_tokens)
        others = [
            size.rows if name in known else size.most_tokens
            for name, size in sizes.items()
            if name not in with_tokens and not _is_small_pickle(name, size)
        ]
        return max([round(tokens, 3) + self._joined, *others])
