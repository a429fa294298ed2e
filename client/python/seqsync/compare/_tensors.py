"""Compares the gradients of two runs tensor by tensor.

A norm over all weights hides a fault in a small tensor, such as the weight of a norm layer. But the
tensor's own norm does not always serve as the reference either: the true gradient of a key's bias
is zero, so both runs have only rounding errors there.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from seqsync.compare import measures
from seqsync.compare.runs import CommandRun

_TYPICAL_SHARE = 0.1  # of the median tensor's elements, below which a reference never falls
_TYPICAL_SHARE_IN_FLOAT32 = 0.01
_BIAS_FACTOR = 2  # times the elements of its layer's weight, likewise
# Rounding errors are not parallel to a gradient of so many elements, in step after step.
_ELEMENTS_MIN = 8
_STEPS_MIN = 3
_COSINE_MIN = 0.95
_FACTOR_DISTANCE_MIN = 0.2  # from 1
_FACTOR_SPREAD_MAX = 0.25  # between the steps, as a share of the factor


@dataclass
class _Sums:
    """Holds sums over all ranks, for one tensor's gradient in one step."""

    elements: int = 0
    most_elements: int = 0  # of one rank
    plain: float = 0  # of squares, as are the next two
    other: float = 0
    difference: float = 0
    product: float = 0


class Worst(NamedTuple):
    name: str
    difference: float


class Multiple(NamedTuple):
    name: str
    factor: float


class TensorComparison:
    def __init__(self, plain: CommandRun, other: CommandRun) -> None:
        is_float32 = measures.has_32_bits(measures.rounding_precision(plain, other))
        self._typical_share = _TYPICAL_SHARE_IN_FLOAT32 if is_float32 else _TYPICAL_SHARE
        steps = min(plain.steps, other.steps)
        self._steps = [_sums_of_step(plain, other, index) for index in range(steps)]
        self._histories: dict[str, list[float]] = defaultdict(list)
        for step in self._steps:
            for name, sums in step.items():
                self._histories[name].append(sums.plain)
        self._differences = list(map(self._differences_in, self._steps))

    def differences(self, index: int) -> dict[str, float]:
        """Returns the relative difference of each tensor in a step."""
        return self._differences[index] if index < len(self._steps) else {}

    def worst(self, index: int) -> Worst | None:
        tensors = (Worst(*each) for each in self.differences(index).items())
        return max(tensors, key=lambda tensor: tensor.difference, default=None)

    def _differences_in(self, step: dict[str, _Sums]) -> dict[str, float]:
        typical = statistics.median([x.plain / x.elements for x in step.values() if x.plain] or [0])
        differences = {}
        for name, sums in step.items():
            module, _, kind = name.rpartition(".")
            weight = step.get(f"{module}.weight") if kind == "bias" else None
            # A bias has the rounding errors of its layer.
            of_layer = weight.plain / weight.elements if weight else 0
            reference = max(
                sums.plain,
                statistics.fmean(self._histories[name]),  # A scalar's may be near 0 by chance.
                self._typical_share**2 * typical * sums.elements,
                _BIAS_FACTOR**2 * of_layer * sums.elements,
            )
            if reference:
                differences[name] = math.sqrt(sums.difference / reference)
        return differences

    def too_small(self, limit: float) -> list[str]:
        """Returns the tensors that exceed `limit` of their own norm in every step."""
        nonzero = [(name, x) for step in self._steps for name, x in step.items() if x.plain]
        agreeing = {name for name, x in nonzero if x.difference <= limit**2 * x.plain}
        return list(dict.fromkeys(name for name, _ in nonzero if name not in agreeing))

    def multiples(self, limit: float) -> list[Multiple]:
        """Returns the tensors whose gradient is the same multiple of the plain one in every step.

        That is a fault however small the gradient is. Clipping passes one tensor's fault on to all
        others, so a factor is relative to that of the median tensor.
        """
        factors = defaultdict(list)
        for step in self._steps:
            nonzero = {name: sums for name, sums in step.items() if sums.plain}
            common = [x.product / x.plain for x in nonzero.values() if x.product > 0]
            scale = statistics.median(common or [1])
            for name, sums in nonzero.items():
                factors[name].append(_factor(sums) / scale)
        found = [Multiple(name, x[0]) for name, x in factors.items() if _is_one_wrong_factor(x)]
        return [x for x in found if self._is_beyond_chance(x, len(factors[x.name]), limit)]

    def _is_beyond_chance(self, multiple: Multiple, steps: int, limit: float) -> bool:
        name = multiple.name
        elements = max(step[name].most_elements for step in self._steps if name in step)
        is_large = any(step.get(name, 0) > limit for step in self._differences)
        if steps < _STEPS_MIN:  # An expert that seldom gets a token may get none after rounding.
            return steps == len(self._steps) and is_large and elements >= _ELEMENTS_MIN
        return is_large or elements >= _ELEMENTS_MIN


def _factor(sums: _Sums) -> float:
    """Returns NaN if the other run's gradient is no multiple of the plain run's."""
    is_parallel = sums.product**2 >= _COSINE_MIN**2 * sums.plain * sums.other
    return sums.product / sums.plain if is_parallel else math.nan


def _is_one_wrong_factor(factors: list[float]) -> bool:
    return all(
        abs(factor - 1) >= _FACTOR_DISTANCE_MIN
        and math.isclose(factor, factors[0], rel_tol=_FACTOR_SPREAD_MAX)
        for factor in factors
    )


def have_equal_layouts(plain: CommandRun, other: CommandRun) -> bool:
    """Returns whether the optimizers of both runs have tensors of the same sizes."""
    common = plain.tensors.keys() & other.tensors.keys()
    return all(plain.tensors[key].sizes == other.tensors[key].sizes for key in common)


def _sums_of_step(plain: CommandRun, other: CommandRun, index: int) -> dict[str, _Sums]:
    """Pairs the tensors by their places in the optimizers, and names them as the plain run does.

    It leaves out numbers that are not finite, which the comparison of all weights reports.
    """
    tensors: dict[str, _Sums] = defaultdict(_Sums)
    for key, reference in plain.tensors.items():
        found = other.tensors.get(key)
        if key.step != index or not found or found.sizes != reference.sizes:
            continue
        a = reference.projections
        b = found.projections
        with np.errstate(all="ignore"):
            table = np.stack(
                [(x * y).sum(1) for x, y in [(a, a), (b, b), (a - b, a - b), (a, b)]], 1
            )
        for name, size, row in zip(reference.names, reference.sizes, table.tolist(), strict=True):
            if size and all(map(math.isfinite, row)):
                sums = tensors[name]
                sums.elements += size
                sums.most_elements = max(sums.most_elements, size)
                sums.plain += row[0]
                sums.other += row[1]
                sums.difference += row[2]
                sums.product += row[3]
    return dict(tensors)
