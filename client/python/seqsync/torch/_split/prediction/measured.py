"""Bounds the memory of a call by the measured turns of its kind.

Note [Comparing inputs]
Nothing shows a call's tokens before it runs, so its inputs are compared with those of each measured
turn. That turn is scaled by the input that has grown most, which gives an upper bound. The lowest
of these bounds counts. A new turn is measured unless an earlier one is like it in all inputs.

An integer counts as such an input too, unless it is a counter: it rises in equal steps, and two
turns have shown that memory does not grow with it. The turns alone would not suffice, since a
length that the model rounds up can have the same memory in both.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import NamedTuple

from seqsync.torch._split.prediction.demand import Demand
from seqsync.torch._split.prediction.tokens import Shape

_LONGER = 1.25  # times the size of a measured turn, from which on another one is measured
_BEYOND = 1.05  # likewise, if `auto` has chosen a turn anyway
_LOOSE = 1.5  # the growth of one input over that of another, from which on likewise
_REACH = 4  # times the size of a measured turn, up to which memory is predicted
_EQUAL = 0.01  # the relative difference up to which two growths count as equal


class Integers:
    """Follows the integer arguments of one module's calls, to find those that are no counters."""

    def __init__(self) -> None:
        self.irregular: set[str] = set()
        self._latest: dict[str, int] = {}
        self._rises: dict[str, int] = {}

    def add(self, shape: Shape) -> None:
        for name, value in shape.integers.items():
            rise = value - self._latest.get(name, value)
            self._latest[name] = value
            if not rise or value == 1:  # A batch's index begins again in each epoch.
                continue
            if rise < 0 or self._rises.setdefault(name, rise) != rise:
                self.irregular.add(name)


@dataclasses.dataclass
class Measured:
    """Describes one measured turn."""

    shape: Shape
    tokens: float
    counted_tokens: int  # The `tokens` may be a prediction, which later turns change.
    demand: Demand | None  # unless that turn has hidden its memory
    integers: Integers  # of all calls of its module, also of later ones
    counters: set[str] = dataclasses.field(default_factory=set)  # as far as the turns show
    excess: float = 1  # The values of the inputs have given a turn so many times more tokens.

    def ratios_of(self, shape: Shape) -> list[float]:
        """Returns the growth of each input from this turn to a call with that `shape`."""
        ratios = shape.ratios_to(self.shape)
        for name in shape.integers:
            if name not in self.counters or name in self.integers.irregular:
                ratios.append(shape.ratio_of(name, self.shape))
            elif (growth := self._growth_of_counter(name, shape.integers[name])) > 1:
                ratios.append(growth)
        return ratios

    def _growth_of_counter(self, name: str, value: int) -> float:
        """It may still have a small share of the memory, or pad an axis once it exceeds that."""
        old = self.shape.integers[name]
        axis = min((x for x in self.shape.axes if x >= old), default=math.inf)
        return math.inf if value > _REACH * old else value / axis

    def find_counters(self, earlier: Measured) -> None:
        """Notes the integers that have grown far more than the tensors, and the memory has not."""
        ratios = self.shape.ratios_to(earlier.shape)
        if not (ratios and self.demand and earlier.demand and earlier.demand.activations):
            return
        ratios.append(self.demand.activations / earlier.demand.activations)
        if not math.isclose(min(ratios), max(ratios), rel_tol=_EQUAL):
            return
        for name, value in self.shape.integers.items():
            # It may be a factor, such as a number of rollouts, or the length of each sample.
            as_factor = value / earlier.shape.integers.get(name, math.inf)
            as_length = self.shape.ratio_of(name, earlier.shape) / max(ratios)
            if min(as_factor, as_length) >= _LOOSE:
                self.counters.add(name)

    def note_tokens(self, shape: Shape, counted: int) -> None:
        """Follows another turn, whose inputs may not explain its tokens, as with durations."""
        growth = max(self.ratios_of(shape), default=0)
        if growth >= 1 and self.counted_tokens:
            # The square is for a table of relative positions, which counts a token for each pair.
            self.excess = max(self.excess, counted / (growth**2 * self.counted_tokens))


class Nearest(NamedTuple):
    """Compares a call with the measured turn that gives the lowest bound for it."""

    demand: Demand | None = None
    tokens: float = math.inf  # of a call that is like that turn, and in no part smaller
    is_in_reach: bool = False
    is_worth_measuring: bool = True
    is_beyond: bool = True  # all measured turns, so its own would lower the bound for such calls


def nearest_of(turns: Sequence[Measured], shape: Shape, tokens: float) -> Nearest:
    """See Note [Comparing inputs]. The predicted `tokens` serve if all inputs are tiny."""
    nearest = Nearest()
    lowest = True, math.inf
    least_growth = math.inf  # over a turn whose inputs have all grown about alike
    for turn in turns:
        ratios = turn.ratios_of(shape) or [tokens / turn.tokens]
        scaled = max(ratios) * turn.tokens
        if math.isinf(scaled):
            continue
        demand = turn.demand
        growth = max(*ratios, demand.lengthening(scaled, shape.samples) if demand else 0)
        if max(ratios) <= _LOOSE * min(ratios):
            least_growth = min(least_growth, growth)
        scaled *= turn.excess
        nbytes = demand.bytes_of_whole(scaled, shape.samples, False) if demand else math.inf
        if (growth > _REACH, nbytes) <= lowest:
            lowest = growth > _REACH, nbytes
            nearest = Nearest(demand, scaled, growth <= _REACH)
    return nearest._replace(
        is_worth_measuring=least_growth > _LONGER, is_beyond=least_growth > _BEYOND
    )
