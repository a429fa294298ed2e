"""Lets the ranks meet for the calls of a model, and for their backward passes."""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import torch
from torch import nn

from seqsync.errors import Error, UnsupportedError, may_be_from_unequal_calls
from seqsync.torch._core.consistency.handshakes import Intent
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.decision.agreement import Summary
from seqsync.torch._split.model.failures import Failures
from seqsync.torch._split.model.wrapped import WrappedModel
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.waiting import idle, offers

T = TypeVar("T")

# All meetings have as many, so that ranks at different ones can tell.
_MEETING_VALUES = len(Summary().numbers())
_ABSENCES = "TIMEOUT", "WORKER_LOST", "INVALID"


class Meeting(enum.IntEnum):
    """Says why the ranks wait for each other."""

    CALL = 1
    HOLDER = 2  # until the owner of the running turn brings its gradients, or lets the others go
    BACKWARD = 3
    DERIVATIVE = 4


class _Row(NamedTuple):
    reason: int
    number: int  # of the call that the meeting is about
    calls: int  # so far
    values: list[int]


class Meetings:
    """Offers calls, exchanges their numbers, and explains why a rank has not come."""

    def __init__(self, model: WrappedModel, failures: Failures) -> None:
        self._model = model
        self._failures = failures
        self.offered: set[nn.Module] = set()  # the modules that have had an offered call
        self.why_no_offers: str | None = None
        self.others_are_in_backward = False  # and wait for that of this rank
        self._calls = 0
        self._alone_since: dict[str, int] | None = None  # the collectives begun by then
        self._awaited_average: int | None = None  # the number of DDP's averages before it
        self._passes_before = 0  # the script's backward passes, when this rank learned of that

    def offer(
        self,
        module: nn.Module,
        needs_turns: bool,
        seconds: float,
        line: str | None = None,
        place: str = "",
    ) -> offers.OfferResult:
        """Offers a call of `module` to the ranks that would meet for it. See `offers.offer`."""
        self.offered.add(module)
        job = type(self._model.module).__name__
        if adapter := self._model.adapter:
            # As with training calls, two offers do not match across an average.
            job = f"{self._model.runtime.jobs.name} {adapter.reads.has_averaged}"
        kind = f"{job} {self._model.name_of(module)} {module.training} {torch.is_grad_enabled()}"
        needs_all_groups = self._model.adapter is None or self._model.communicates
        size = torch.distributed.get_world_size() if needs_all_groups else self._model.run.size()
        offer = functools.partial(offers.offer, kind, size, needs_turns, seconds, line, place)
        return idle.rank.wait(lambda: ("offer", size), offer) if line else offer()

    def place(self, kind: str) -> offers.Place:
        """Names a wait before a training call. See Note [Waiting ranks] in waiting/idle.py."""
        model = self._model
        name = model.runtime.jobs.name if model.adapter else type(model.module).__name__
        size = model.run.size() if kind == "meeting" else torch.distributed.get_world_size()
        return f"{kind} {name}", size

    def interrupt(self) -> None:
        """Ends the wait of the others in `have_all_come`, without a call."""
        self._intents_of_all(Intent.CONTINUE)

    def offer_backward(
        self, number: int, line: str, reason: Meeting = Meeting.BACKWARD
    ) -> offers.OfferResult:
        """Offers the backward pass of the call `number`, which the script has made at `line`."""
        kind = f"{self._model.runtime.jobs.name} {reason.name}"
        size = self._model.runtime.group.size
        result = offers.offer(kind, size, False, offers.LONG_WAIT_SECONDS, line)
        if result.why_alone:
            return result
        if len({theirs for theirs, *_ in self.meet(reason, 0, number)}) > 1:
            return offers.OfferResult("they are in that of another call")
        return result

    def note_averages(self, own: bool, of_all: Sequence[bool]) -> None:
        """Notes for which ranks the backward pass of the present call averages the gradients."""
        is_awaited = any(of_all) and not own
        self._awaited_average = self._model.reducer.averages if is_awaited else None
        self._passes_before = training.backward_passes

    def others_await_average(self) -> bool:
        """Returns whether some rank has had its last micro-batch, while this one has further ones.

        After its backward pass, that rank can come to no call before this one has averaged too.
        """
        is_pending = self._awaited_average == self._model.reducer.averages
        return is_pending and training.backward_passes > self._passes_before

    def have_all_come(self) -> bool:
        """Returns False if others have gone on to a collective or to their backward pass."""
        assert self._model.adapter
        if self._model.is_in_step and not self._model.adapter.reads.expects_absence:
            return True  # A rank whose passes have collectives of all ranks cannot be alone.
        if self._alone_since == compat.collectives_begun():
            return False
        meet = functools.partial(self._intents_of_all, Intent.CALL)
        intents = idle.rank.wait(lambda: self.place("meeting"), meet)
        self._alone_since = compat.collectives_begun() if Intent.AWAY in intents else None
        self.others_are_in_backward = Intent.CONTINUE in intents
        is_alone = bool(intents & {Intent.AWAY, Intent.CONTINUE})
        self._model.adapter.reads.expects_absence &= is_alone
        return not is_alone

    def meet_for_backward(self, number: int) -> None:
        """Waits until all ranks have begun the backward pass of the call `number`. Collective.

        Another rank may make further calls first, which then run whole.
        """
        while not self._model.is_in_step and Intent.CALL in self._intents_of_all(Intent.CONTINUE):
            pass  # each round has its deadline
        self.meet(Meeting.BACKWARD, number)
        self.others_are_in_backward = False

    def _intents_of_all(self, intent: Intent) -> set[Intent]:
        def exchange() -> set[Intent]:
            assert self._model.adapter
            self._model.runtime.jobs.reopen_if_closed()
            return self._model.adapter.reads.intents_of_all(intent)

        return self._run_meeting(exchange)

    def _run_meeting(self, exchange: Callable[[], T], may_repeat: bool = True) -> T:
        """Runs `exchange`, and runs it again if a daemon has restarted while this rank waited."""
        while True:
            try:
                return exchange()
            except Error as error:
                call = phases.of_thread(*phases.BUSY) if may_repeat else None
                if not (call and call.hold and call.hold.wait_for_restart(error)):
                    raise self.explained(error) from None

    def meet(self, reason: Meeting, number: int, *values: int) -> list[list[int]]:
        """Returns the `values` of the ranks that run in step with this one. Collective."""
        rows = self._exchange(reason, number, values)
        if len({(row.reason, row.number) for row in rows}) > 1:
            raise self.explained(UnsupportedError("the ranks are at different lines", "INVALID"))
        self._calls = max(row.calls for row in rows)  # The counts may differ after an error.
        return [row.values for row in rows]

    def on_any_rank(self, reason: Meeting, number: int, flag: bool) -> bool:
        return any(theirs for theirs, *_ in self.meet(reason, number, flag))

    def _exchange(self, reason: Meeting, number: int, values: tuple[int, ...]) -> list[_Row]:
        runtime = self._model.runtime
        assert len(values) <= _MEETING_VALUES
        padded = *values, *[0] * (_MEETING_VALUES - len(values))

        def exchange() -> list[_Row]:
            runtime.revive()
            ranks = (
                runtime.everyone
                if self._model.is_in_step and not self._failures.retry
                else runtime.group
            )
            rows = ranks.numbers(reason, number, self._calls, *padded)
            return [_Row(reason, number, calls, rest) for reason, number, calls, *rest in rows]

        return self._run_meeting(exchange, may_repeat=reason is not Meeting.HOLDER)

    def next_number(self, reason: Meeting | None = None, number: int = 0) -> int:
        """Returns the number of a new call, after a meeting or with one for `reason`."""
        if reason:
            self.meet(reason, number)
        self._calls += 1
        return self._calls

    def own_group(self, rows: Sequence[T], size: int) -> Sequence[T]:
        """Returns the `rows` of a meeting that this rank's group of `size` ranks has sent."""
        first = self._model.runtime.everyone.rank % len(rows) // size * size
        return rows[first : first + size]

    def explained(self, error: Error) -> Error:
        """Returns `error` with advice, if it says that a rank has not come to a meeting."""
        if error.code not in _ABSENCES or not may_be_from_unequal_calls(error):
            return error
        return type(error)(
            f"{error}; all ranks must make the same training calls of "
            f"{type(self._model.module).__name__}, as at {self._model.line}, and the same backward "
            "passes. A rank that calls it alone needs torch.no_grad() or eval(). Between a call "
            "and backward(), a rank may wait for another only in a collective, and not in a store "
            "or for a file",
            error.code,
        )
