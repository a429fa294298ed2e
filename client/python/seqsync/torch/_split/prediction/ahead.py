"""Holds the batches that a trainer has loaded in advance, and which of them skip their meeting.

Note [Looking ahead]
Under `no_sync`, the plain run's ranks do not wait for each other, so long and short batches even
out. In each meeting, a rank therefore says how many of its next batches need no turn. All ranks
take the least of these numbers, and run the first call of so many batches whole, without a meeting.

With `m` for a meeting, `T` for a turn, and `.` for neither:

    all fit     m....
    long third  m.Tm.

No rank decides alone to leave out a meeting, so all still meet at the same call. A rank cannot ask
for a turn in between, since the others may have gone on to a collective. Ranks may make extra calls
in different batches, so only a meeting at which all are at the same batch changes the agreement.
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._split.prediction.tokens import Shape

_LEAST_SAVED_STEPS = 2  # in FLOPs, from which on a call that fits gets a turn for balance


class ExpectedCall(NamedTuple):
    """Describes a later call that is predicted to fit whole."""

    shape: Shape
    defers_logits: bool


class Ahead:
    """Follows the batches of the running optimizer step. See Note [Looking ahead]."""

    def __init__(self) -> None:
        self.is_trusted = True  # until a call has had larger inputs than its batch
        self.skipped: ExpectedCall | None = None  # the first call of this batch, until it is made
        self._batches = 0  # of the step
        self._calls = 0
        self._mean_flops = 0.0  # of those
        self._collectives: object = None  # that the script had begun before the present batch
        self._has_collectives = False  # in each batch
        self._batch: Any = None  # the present one, until its first call
        self._later: deque[Any] = deque()
        self._later_skipped: deque[ExpectedCall] = deque()  # as many on all ranks of the group

    @property
    def later_batches(self) -> int:
        return len(self._later)

    def begin_step(self, batches: Sequence[Any]) -> None:
        self._later = deque(batches)
        self._batches = len(batches)
        self.agree_on([])

    def begin_batch(self) -> None:
        earlier, self._collectives = self._collectives, compat.collectives_begun()
        # This looks at a batch in the midst of a step, in which DDP has no collective.
        if len(self._later) == 1 and self._batches > 2:
            self._has_collectives = earlier != self._collectives
        self._batch = self._later.popleft() if self._later else None
        self.skipped = self._later_skipped.popleft() if self._later_skipped else None

    def agree_on(self, skipped: Iterable[ExpectedCall]) -> None:
        """Replaces what an earlier meeting has agreed on."""
        self.skipped = None
        self._later_skipped = deque(skipped)

    def note_flops(self, flops: int) -> None:
        self._calls += 1
        self._mean_flops += (flops - self._mean_flops) / self._calls

    def hides(self, flops: int, ranks: int) -> bool:
        """Returns whether a call that fits gains too little from a turn on so many `ranks`.

        Its meeting and its turn make all ranks wait, whereas whole calls even out over a step.
        """
        waits_anyway = self._batches < 2 or self._has_collectives or not self.is_trusted
        step = 0 if waits_anyway else self._mean_flops * self._batches
        return flops * (1 - 1 / ranks) <= _LEAST_SAVED_STEPS * step

    def later_inputs(self, inputs: Inputs) -> Iterator[Inputs]:
        """Predicts the inputs of the next calls from those of the present batch's first call."""
        batch, self._batch = self._batch, None
        if not isinstance(batch, Mapping):
            return
        given = tensors_of(_taken_from(batch, inputs))
        tensors = {name: x for name, x in tensors_of(inputs).items() if x.ndim}
        is_trimmed = any(
            name in given and x.shape != given[name].shape for name, x in tensors.items()
        )
        given = tensors_of(_largest_inputs(batch, inputs, is_trimmed))
        self.is_trusted &= all(_is_within(x, given.get(name)) for name, x in tensors.items())
        for later in self._later:
            if not (self.is_trusted and isinstance(later, Mapping) and {*later} == {*batch}):
                return
            yield inputs | _largest_inputs(later, inputs, is_trimmed)

    def end_skipped_call(self) -> None:
        self.skipped = self._batch = None


def _taken_from(batch: Mapping[str, Any], inputs: Inputs) -> Inputs:
    """Returns those `inputs` that a `batch` gives, as in `model(**batch)` or `model(batch)`."""
    taken = {name: batch[name] for name in inputs if name in batch}
    whole = (name for name, x in inputs.items() if isinstance(x, Mapping) and {*x} == {*batch})
    return dict.fromkeys(whole, batch) | taken


def _largest_inputs(batch: Mapping[str, Any], inputs: Inputs, is_trimmed: bool) -> Inputs:
    """Returns the largest `inputs` that a `batch` may give.

    A trainer that trims its labels says which tokens it keeps, with a number or a flag for each.
    """
    taken = _taken_from(batch, inputs)
    if not is_trimmed:
        return taken
    length = max((x.size(-1) for x in tensors_of(taken).values() if x.ndim), default=0)
    numbers = {name: max(x, length) for name, x in inputs.items() if type(x) is int and x > 0}
    rows = {name: x for name, x in inputs.items() if isinstance(x, Tensor) and x.ndim == 1}
    return numbers | {name: x.new_empty(length) for name, x in rows.items()} | taken


def _is_within(x: Tensor, bound: Tensor | None) -> bool:
    if bound is None or x.ndim != bound.ndim:
        return False
    return all(map(operator.le, x.shape, bound.shape))
