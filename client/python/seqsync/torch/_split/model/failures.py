"""Decides what follows an error in a turn: which ranks raise, or whether the call begins again.

An offered call begins again after any error, and runs whole. A training call does so only at an
obstacle. If it runs out of memory, the script may have a handler:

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

import contextlib
import traceback
from collections.abc import Callable
from types import FrameType

import torch

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model.wrapped import WrappedModel
from seqsync.torch._split.phases import CallState
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.waiting.lockstep import Lockstep, OtherRankFailedError
from seqsync.torch._split.waiting.obstacles import (
    CannotUndoError,
    ObstacleError,
    ShownObstacles,
    StoppedTurn,
)

_LOST = {"WORKER_LOST", "PEER_LOST"}


class Failures:
    """Remembers the failed turns of a model, and ends or replaces their job."""

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self.obstacles = ShownObstacles()
        self.graph_version = 0  # it grows when the graphs of all earlier turns become useless
        self.lost_batch: LostBatch | None = None
        self.retry: Retry | None = None
        self.lockstep: Lockstep | None = None  # of the running call, if it needs one

    def abort(self, error: BaseException, may_restart: bool = False) -> None:
        """Ends the jobs of all ranks that would otherwise wait for this one."""
        jobs = self._model.runtime.jobs
        for smaller in self._model.smaller_groups.values():
            smaller.runtime.jobs.abort(error)
        jobs.abort(error)
        if jobs.world and self._model.is_in_step and (self.lockstep or not may_restart):
            jobs.world.abort(error)

    def can_restart(self) -> bool:
        """Returns whether a call can begin again after it has stopped in the midst of a turn."""
        if self.lockstep:
            return True
        return not (self._model.communicates if torch.is_grad_enabled() else self._model.gathers)

    def rewinder(self) -> Callable[[], None]:
        """Returns a collective function that replaces a failed job by one in its present state."""
        history = self._model.runtime.history
        restore_fsdp = compat.save_fsdp_phases(self._model.module) if self.lockstep else None

        def rewind() -> None:
            if self.lockstep and restore_fsdp:
                self.lockstep.announce_failure()
                restore_fsdp()
            self._model.runtime.revive()
            self._model.runtime.history = history
            self.graph_version += 1

        return rewind

    def recover(self, error: BaseException) -> bool:
        """Opens a new job after a forward pass has run out of memory. Collective.

        It returns False, without communication, if the ranks cannot go on together.
        """
        assert self._model.adapter
        if self.lockstep or not self._model.runtime.jobs.current.has_failed_on_all_ranks:
            return False
        free_activations(error)
        self.graph_version += 1
        self._model.runtime.revive()
        self._model.adapter.reads.expects_absence = True  # of the owner, at the next call
        return True

    def confirm(self) -> None:
        """Ends a pass that may still be undone. No rank goes on while another may fail in it."""
        self._model.runtime.group.numbers(0)

    def check_no_lost_batch(self) -> None:
        """Raises if the script trains on, although another rank's failure has cost it a batch."""
        lost, self.lost_batch = self.lost_batch, None
        if lost:
            lost.check()

    def restart(self, state: CallState, error: Exception) -> ObstacleError | None:
        """Readies the group to make a failed call without turns, and returns why. Collective.

        It returns None if the call cannot begin again, and the caller raises `error`. Raised here,
        the error would form a reference cycle with this frame and keep the activations alive.
        """
        rewind, state.rewind = state.rewind, None
        if rewind is None:
            return None
        runtime = self._model.runtime
        remote_cause = runtime.jobs.current.session.remote_cause
        ranks = runtime.group
        lost = {*_LOST, "TIMEOUT"}
        if self.lockstep:  # All groups begin again.
            remote_cause = max(session.remote_cause for session in self._model.sessions())
            ranks = runtime.everyone
            lost = _LOST  # After a timeout, the vote shows whether all ranks are still there.
        is_stopped = state.obstacle is not None or f": {StoppedTurn.__name__}: " in remote_cause
        has_lost_rank = isinstance(error, Error) and error.code in lost and not remote_cause
        if has_lost_rank or not (state.offer or is_stopped):
            return None

        self.abort(error, may_restart=True)
        free_activations(error)
        rewind()
        is_remote = remote_cause or isinstance(error, OtherRankFailedError)
        cause = None if is_remote else f"{type(error).__name__}: {error}"
        own = state.obstacle, cause, isinstance(error, CannotUndoError)
        found, causes, are_final = zip(*ranks.objects(own), strict=True)
        if any(are_final):
            return None
        if obstacle := next(filter(None, found), None):
            return ObstacleError(*obstacle)
        cause = next(filter(None, causes), remote_cause)
        return ObstacleError(Reason.TURN_FAILED, cause)


class BeginAgain(Exception):  # noqa: N818
    """Says that the call was only measured, or that other batches or a smaller group failed."""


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
        for frame, _ in traceback.walk_tb(error.__traceback__):
            _clear_callers(frame)
        error = error.__cause__


def _clear_callers(frame: FrameType) -> None:
    """Clears those that a shortened traceback leaves out, up to the first that still runs."""
    with contextlib.suppress(RuntimeError):
        caller: FrameType | None = frame
        while caller:
            current, caller = caller, caller.f_back
            current.clear()
