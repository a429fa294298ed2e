"""Predicts the cost of a rank's call from its input shapes and the counts of its earlier calls.

A call is counted when its size is new. A prediction scales the counts of the nearest size. No time
is measured, so a repeated run gets the same plans. A poor prediction costs time, never accuracy.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._core.averaging.owners import shaped_weights
from seqsync.torch._models.explain.counts import Counts, can_count, counting
from seqsync.torch._sharded.call import SplitCall

_CALLS_KEPT = 128
_BINS_PER_DOUBLING = 4  # of the size of an input; one call is kept for each bin
_TRAINING_FACTOR = 3  # a backward pass has twice the FLOPs, fetches K/V again and returns dK/dV
# What a split call adds on the host: in all, and for a counted operator with those around it.
_CALL_NS = 2_000_000
_OPERATOR_NS = 200_000
TOKEN_ELEMENTS = 64  # assumed of a floating-point input, until a call has been counted
_INT64_MAX = 2**63 - 1


class Cost(NamedTuple):
    """`struct seqsync_call_cost`. All zeros if the cost is unknown."""

    flops: int = 0
    repeated_flops: int = 0
    exchanged_bytes: int = 0
    copied_bytes: int = 0
    overhead_ns: int = 0


class Size(NamedTuple):
    """The size of one input."""

    samples: int
    elements: int  # of all samples
    is_float: bool

    @property
    def pairs(self) -> float:
        return self.elements**2 / self.samples


class Inputs(NamedTuple):
    """What is known of a call before it runs."""

    key: str  # names the module and the method
    sizes: dict[Hashable, Size]
    nbytes: int

    @classmethod
    def of(cls, key: str, tensors: Mapping[Any, Tensor]) -> Inputs:
        sizes = {
            name: Size(x.size(0) if x.ndim > 1 else 1, x.numel(), x.is_floating_point())
            for name, x in tensors.items()
            if x.numel()
        }
        return cls(key, sizes, sum(x.numel() * x.element_size() for x in tensors.values()))

    @property
    def bin(self) -> Hashable:
        """Is equal for calls of about the same size."""
        rounded = (
            (name, size.samples, round(_BINS_PER_DOUBLING * math.log2(size.elements)))
            for name, size in self.sizes.items()
        )
        return self.key, *rounded


class _Counted(NamedTuple):
    inputs: Inputs
    counts: Counts


class CostModel:
    """The counted calls of one rank. Nothing here is collective."""

    def __init__(self) -> None:
        self._calls: dict[Hashable, _Counted] = {}  # by bin, the oldest first
        # By key, where whole calls cannot be counted.
        self._assumed: dict[str, AssumedTransformer] = {}

    def predict(self, inputs: Inputs, module: nn.Module) -> Cost:
        """Returns the cost of a call, with its backward pass if gradients are enabled."""
        counts = self._counts(inputs)
        if counts is None and not can_count(module):
            self._assumed[inputs.key] = AssumedTransformer.like(module)
            counts = self._counts(inputs)
        return Cost() if counts is None else cost_of(counts, inputs.nbytes)

    @contextlib.contextmanager
    def counting(self, inputs: Inputs, module: nn.Module) -> Iterator[Counts]:
        """Surrounds a call that runs whole, and counts it if its size is new."""
        if inputs.bin in self._calls:
            yield self._counts(inputs) or Counts()
            return
        with counting(module) as counts:
            yield counts
        if can_count(module):
            self._keep(inputs, counts)

    def add_split(self, inputs: Inputs, call: SplitCall) -> None:
        """Corrects the prediction for `inputs` by what their split call has counted."""
        counts = self._counts(inputs) or Counts()
        split = call.flops["split"]
        predicted = counts.dense_flops + counts.attention_flops + counts.repeated_flops
        # If nothing was split, the call may not have seen the operators at all.
        counts.repeated_flops = call.flops["unsplit"] if split else predicted
        # It counts attention with the rest, which is the easier part to predict.
        counts.dense_flops = min(counts.dense_flops, split) if counts.attention_flops else split
        counts.attention_flops = split - counts.dense_flops
        counts.moved_bytes = call.bytes_moved
        self._keep(inputs, counts)

    def _keep(self, inputs: Inputs, counts: Counts) -> None:
        self._calls[inputs.bin] = _Counted(inputs, counts)
        if len(self._calls) > _CALLS_KEPT:
            del self._calls[next(iter(self._calls))]

    def _counts(self, inputs: Inputs) -> Counts | None:
        if not inputs.sizes:
            return Counts()
        known = self._calls.get(inputs.bin)
        if known and known.inputs == inputs:
            return known.counts.scaled(1, 1)
        earlier = [
            call
            for call in self._calls.values()
            if call.inputs.key == inputs.key and call.inputs.sizes.keys() == inputs.sizes.keys()
        ]
        if earlier:
            return _scale_nearest(inputs, earlier)
        assumed = self._assumed.get(inputs.key)
        return assumed.counts(inputs) if assumed else None


def cost_of(counts: Counts, input_bytes: int) -> Cost:
    """Returns the cost of a call, with its backward pass if gradients are enabled."""
    factor = _TRAINING_FACTOR if torch.is_grad_enabled() else 1
    passes = 2 if torch.is_grad_enabled() else 1
    copied = input_bytes + passes * (counts.output_bytes + counts.moved_bytes)
    return Cost(
        flops=_int64(factor * (counts.dense_flops + counts.attention_flops)),
        repeated_flops=_int64(factor * counts.repeated_flops),
        exchanged_bytes=_int64(factor * counts.kv_bytes),
        copied_bytes=_int64(copied),
        overhead_ns=_CALL_NS + _OPERATOR_NS * counts.operators,
    )


def _int64(x: float) -> int:
    return min(round(x), _INT64_MAX)


def _scale_nearest(inputs: Inputs, earlier: list[_Counted]) -> Counts:
    name = _input_with_tokens(inputs, earlier)
    size = inputs.sizes[name]

    def distance(call: _Counted) -> float:
        other = call.inputs.sizes[name]
        return abs(math.log(size.elements / other.elements)) + abs(
            math.log(size.pairs / other.pairs)
        )

    nearest = min(earlier, key=distance)
    known = nearest.inputs.sizes[name]
    return nearest.counts.scaled(size.elements / known.elements, size.pairs / known.pairs)


def _input_with_tokens(inputs: Inputs, earlier: list[_Counted]) -> Hashable:
    """Returns the input to whose size the work has been most nearly proportional.

    It need not be the largest: a prompt's embedding may have more elements than an image.
    """

    def misfit(name: Hashable) -> tuple[bool, float, int]:
        size = inputs.sizes[name]
        is_constant = all(call.inputs.sizes[name] == size for call in earlier)
        per_element = [
            (1 + counts.dense_flops + counts.repeated_flops) / known.sizes[name].elements
            for known, counts in earlier
        ]
        return is_constant, round(max(per_element) / min(per_element), 2), -size.elements

    return min(inputs.sizes, key=misfit)


class AssumedTransformer(NamedTuple):
    """Stands in for a model whose calls have not been counted."""

    weights: int
    width: int

    @classmethod
    def like(cls, module: nn.Module) -> AssumedTransformer:
        """Takes the side that most weights share, so not a LoRA's rank or a number of experts."""
        # bitsandbytes packs a matrix of 4 bits into one column.
        states = ((shape, getattr(p, "quant_state", None)) for shape, p in shaped_weights(module))
        shapes = [torch.Size(getattr(state, "shape", None) or shape) for shape, state in states]
        by_width = Counter({1: 0})
        for shape in (x for x in shapes if len(x) > 1):
            by_width.update(dict.fromkeys(sorted(shape)[-2:], shape.numel()))
        ((width, _),) = by_width.most_common(1)
        return cls(sum(shape.numel() for shape in shapes), width)

    def counts(self, inputs: Inputs) -> Counts:
        size = next(iter(inputs.sizes.values()))  # models take their tokens first
        tokens = size.elements / (TOKEN_ELEMENTS if size.is_float else 1)
        return self.counts_of(tokens, size.samples)

    def counts_of(self, tokens: float, samples: int) -> Counts:
        layers = self.weights / (12 * self.width**2)
        return Counts(
            dense_flops=2 * self.weights * tokens,
            attention_flops=4 * layers * self.width * tokens**2 / samples,
            kv_bytes=2 * layers * self.width * tokens * torch.float32.itemsize,
            operators=math.ceil(7 * layers),  # six projections, and attention
        )
