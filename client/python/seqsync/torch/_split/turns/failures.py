"""Decides which ranks raise if a turn runs out of memory.

    try:
        loss = model(batch)
    except torch.OutOfMemoryError:
        loss = model(batch[:, :half])       # must shorten only the batch that was too long

Note [Running out of memory]
All ranks of a group compute the batch that fails, but in the plain run only its owner raises. So
while all are still inside their call, they try the other batches too, and only the owners of those
that fail raise. The other ranks begin their call again. They meet those owners at their next call,
or run whole if the owners go on to a collective, as for an agreement to skip the step.

Once a rank has returned, the group's gradients may be mixed, and so all its ranks raise. A rank
whose batch is at least as large would have failed in the plain run too. For any other, the script
must agree on the failure with the other ranks, or `LostBatch` ends the run.
"""

from __future__ import annotations

import traceback

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._split.short.planner import TurnPlan


class OtherBatchFailed(Exception):  # noqa: N818
    """Says that only other ranks' batches have run out of memory, so this call begins again."""


class Retry:
    """Remembers a call that has failed in this group, while other groups under ZeRO have gone on.

    They wait in their backward pass. So this group must begin the call again without them, and with
    its first `plan` and `number`, to make as many passes as they do.
    """

    def __init__(self, plan: TurnPlan, number: int) -> None:
        self.plan = plan
        self.number = number
        self._collectives = compat.collectives_begun()

    def is_due(self) -> bool:
        """Returns False after a collective, in which all groups have agreed to skip the call."""
        return compat.collectives_begun() == self._collectives


class LostBatch:
    """Remembers that this rank has raised for the larger batch of the rank `owner`."""

    def __init__(self, owner: int, line: str) -> None:
        self._owner = owner
        self._line = line
        self._collectives = compat.collectives_begun()

    def check(self) -> None:
        """Raises unless the script has made a collective since. It precedes further training."""
        if compat.collectives_begun() == self._collectives:
            # A handler for "out of memory" must not match this text.
            raise UnsupportedError(
                f"the batch of rank {self._owner} was short of memory after the call at "
                f"{self._line} had returned, so this rank has lost its batch too; have all ranks "
                "agree to skip such a step, as with an all_reduce of a flag"
            )


def free_activations(error: BaseException | None) -> None:
    """Clears the variables of the frames that `error` and its causes keep alive."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__cause__
