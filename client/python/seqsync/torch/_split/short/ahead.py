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

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from seqsync.torch._core.structure import tensors_of
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._split.short.tokens import Shape


class ExpectedCall(NamedTuple):
    """Describes a later call that is predicted to fit whole."""

    shape: Shape
    defers_logits: bool


class Ahead:
    """Follows the batches of the running optimizer step. See Note [Looking ahead]."""

    def __init__(self) -> None:
        self.is_trusted = True  # until a call has had other inputs than its batch
        self.batches = 0  # of the step
        self.skipped: ExpectedCall | None = None  # the first call of this batch, until it is made
        self._batch: Any = None  # the present one, until its first call
        self._later: deque[Any] = deque()
        self._later_skipped: deque[ExpectedCall] = deque()  # as many on all ranks of the group

    @property
    def later_batches(self) -> int:
        return len(self._later)

    def begin_step(self, batches: Sequence[Any]) -> None:
        self._later = deque(batches)
        self.batches = len(batches)
        self.agree_on([])

    def begin_batch(self) -> None:
        self._batch = self._later.popleft() if self._later else None
        self.skipped = self._later_skipped.popleft() if self._later_skipped else None

    def agree_on(self, skipped: Iterable[ExpectedCall]) -> None:
        """Replaces what an earlier meeting has agreed on."""
        self.skipped = None
        self._later_skipped = deque(skipped)

    def later_inputs(self, inputs: Inputs) -> Iterator[Inputs]:
        """Predicts the inputs of the next calls from those of the present batch's first call."""
        batch, self._batch = self._batch, None
        if not isinstance(batch, Mapping):
            return iter(())
        self.is_trusted &= _is_passed_on(batch, inputs)

        def is_alike(other: object) -> bool:
            return self.is_trusted and isinstance(other, Mapping) and other.keys() == batch.keys()

        alike = itertools.takewhile(is_alike, self._later)
        return (inputs | _taken_from(other, inputs) for other in alike)

    def end_skipped_call(self) -> None:
        self.skipped = self._batch = None


def _taken_from(batch: Mapping[str, Any], inputs: Inputs) -> Inputs:
    """Returns those `inputs` that a `batch` gives, as in `model(**batch)` or `model(batch)`."""
    taken = {name: batch[name] for name in inputs if name in batch}
    whole = (name for name, x in inputs.items() if isinstance(x, Mapping) and {*x} == {*batch})
    return dict.fromkeys(whole, batch) | taken


def _is_passed_on(batch: Mapping[str, Any], inputs: Inputs) -> bool:
    """Returns whether each tensor among `inputs` is a scalar, or has the shape of the batch's."""
    shapes = {name: x.shape for name, x in tensors_of(_taken_from(batch, inputs)).items()}
    return all(shapes.get(name) == x.shape for name, x in tensors_of(inputs).items() if x.ndim)
