"""Predicts whether a call needs a replay. See Note [Relay and replay] in turns/tasks.py."""

from __future__ import annotations

import functools

from seqsync.torch._internals import compat
from seqsync.torch._split.model.hold_times import HoldTimes
from seqsync.torch._split.model.wrapped import WrappedModel


class Replays:
    """Remembers what has kept the recent calls of a model from a relay."""

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self._has_waited = False  # the script has needed the other ranks, in this step
        self._had_waited = False  # in the previous one
        self._has_reported_replay = False

    @functools.cached_property
    def holds(self) -> HoldTimes:
        return HoldTimes(self._model.runtime.device)

    def expect_one(self) -> None:
        """Has the calls of this step replayed."""
        self._had_waited = True

    def expects_wait(self) -> bool:
        """Returns whether the next call is likely to end in a replay, or would be faster in one."""
        if self.holds.are_slow():
            self.report(f"the code after the call at {self._model.line} outlasts a forward pass")
            return True
        # In a relay, a rank computes gradients inside its call, and forward passes after it.
        if any(map(compat.counts_flops, compat.active_modes().of_operators)):
            return True
        return self._has_waited or self._had_waited

    def note_wait(self, cause: str) -> None:
        """Notes that the script has needed the other ranks before its backward pass ended."""
        self._has_waited = True
        self.report(f"{cause} comes between its call and the end of backward()")

    def end_step(self) -> None:
        """Forgets the waits of the step before this one, so that a relay is tried again."""
        self._had_waited = self._has_waited
        self._has_waited = False

    def report(self, reason: str) -> None:
        """Logs the cost of a replay once, with its `reason`."""
        if self._has_reported_replay:
            return
        self._has_reported_replay = True
        name = type(self._model.module).__name__
        size = self._model.runtime.group.size
        # This is a share of a forward pass. A step costs three, or with checkpoints four.
        repeated = (size - 1) / size
        flops = "the FLOPs of a call with turns" if self._model.run.is_auto else "its FLOPs"
        self._model.run.report(
            f"repeats {size - 1} of {size} forward passes of {name}, which "
            f"adds {repeated / 4:.0%} to {repeated / 3:.0%} to {flops}, since {reason}"
        )
