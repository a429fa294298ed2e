"""Says how logits follow from the operands of a head, which are its input and its weights.

    Formula(steps=(torch.tanh,))                  # tanh(linear(hidden, weight))
    Formula(parts=(base, lora), join=torch.add)   # a head with a LoRA
    Formula(parts=codebooks, axis=1)              # stacked codebooks

A head has one input. If its linear layers read different tensors, those lie side by side in it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat

Transform = Callable[..., Tensor]


def linear(hidden: Tensor, *weights: Tensor) -> Tensor:
    """Runs a linear layer. Its weights have the type that autocast chose, or the model itself."""
    with torch.autocast(hidden.device.type, enabled=False):
        return compat.linear(hidden.to(weights[0].dtype), *weights)


class Formula(NamedTuple):
    """Describes a linear layer or a combination of `parts`, followed by `steps` on each row."""

    steps: tuple[Transform, ...] = ()
    # A linear layer
    has_bias: bool = False
    first_feature: int = 0  # of the head's input that it reads
    # A combination
    parts: tuple[Formula, ...] = ()
    join: Transform | None = None  # a pointwise function of the parts
    axis: int | None = None  # or else they alternate along this axis, which is never split

    def then(self, *steps: Transform) -> Formula:
        return self._replace(steps=(*self.steps, *steps))

    def shifted(self, features: int) -> Formula:
        """Returns the same formula for an input that begins with further `features`."""
        parts = tuple(part.shifted(features) for part in self.parts)
        return self._replace(first_feature=self.first_feature + features, parts=parts)

    def layers(self) -> list[Formula]:
        """Returns the linear layers, in the order of their weights."""
        return [layer for part in self.parts for layer in part.layers()] or [self]

    def weight_count(self) -> int:
        return sum(1 + layer.has_bias for layer in self.layers())

    def features(self, hidden: Tensor, weight: Tensor) -> Tensor:
        """Returns the part of the head's input that this linear layer reads."""
        width = weight.shape[1]
        return hidden if width == hidden.shape[-1] else hidden.narrow(-1, self.first_feature, width)

    def by_layer(self, operands: Sequence[Tensor]) -> Iterator[list[Tensor]]:
        """Yields the input, the weight and any bias of each linear layer."""
        remaining = iter(operands)
        hidden = next(remaining)
        for layer in self.layers():
            weight, *biases = itertools.islice(remaining, 1 + layer.has_bias)
            yield [layer.features(hidden, weight), weight, *biases]

    def finish(self, products: Iterable[Tensor]) -> Tensor:
        """Returns the logits for the results of the linear layers."""
        remaining = iter(products)
        parts = [part.finish(remaining) for part in self.parts]
        if self.axis is not None:
            logits = torch.stack(parts, self.axis + 1).flatten(self.axis, self.axis + 1)
        else:
            logits = self.join(*parts) if self.join else next(remaining)
        del parts
        for step in self.steps:
            logits = step(logits)
        return logits

    def compute(self, operands: Sequence[Tensor], layer: Transform = linear) -> Tensor:
        """Returns the logits. `layer` runs each linear layer."""
        return self.finish(itertools.starmap(layer, self.by_layer(operands)))

    def of_zeros(self, operands: Sequence[Tensor], size: int) -> Tensor:
        """Returns the logits for products that are zeros, with this `size` along each axis."""
        hidden, *weights = operands
        return self.finish(x.new_zeros([size] * hidden.ndim) for x in weights if x.ndim == 2)

    def shape(self, operands: Sequence[Tensor]) -> list[int]:
        """Returns the shape of the logits."""
        hidden, weight, *_ = operands
        shape = [*hidden.shape[:-1], len(weight)]
        if self.axis is not None:
            shape[self.axis] *= len(self.parts)
        return shape


def side_by_side(
    formulas: Sequence[Formula], inputs: Sequence[Tensor]
) -> tuple[tuple[Formula, ...], Tensor]:
    """Joins the `inputs` of several heads in their widest type, and adapts their `formulas`."""
    offsets = itertools.accumulate((x.shape[-1] for x in inputs), initial=0)
    with torch.autocast(inputs[0].device.type, enabled=False):
        return tuple(map(Formula.shifted, formulas, offsets)), torch.cat(list(inputs), -1)
