"""Runs the tasks that tasks.py lists for a call. After a failure, recovery.py takes over."""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, NoReturn, TypeVar

from seqsync.errors import Error
from seqsync.torch._core import streams
from seqsync.torch._split.backward.gradients import Between, EarlyGradients, Grads
from seqsync.torch._split.decision.reasons import Why
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs.backward_writes import ScriptTensors
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.turns import autocast_cache, heap, tasks, threads
from seqsync.torch._split.turns.backward import BackwardPass
from seqsync.torch._split.turns.forward import ForwardPass, ForwardResult
from seqsync.torch._split.turns.request import Request
from seqsync.torch._split.turns.tasks import Do, Task
from seqsync.torch._split.turns.turn import Turn
from seqsync.torch._split.turns.whole_turn import WholeTurn, late_cache
from seqsync.torch._split.waiting import holding

T = TypeVar("T")


class NeedsAllBatches(Exception):  # noqa: N818
    """Says that the first turn has run a collective or a log."""

    def __init__(self, why: Why) -> None:
        self.why = why


class ScriptGradients(NamedTuple):
    """Holds what this rank's `backward()` brings. A rank that is still in its call has none."""

    grads: Grads  # of the call's outputs
    only: list[int] | None = None  # the positions of the weights, if the script has named them
    is_last: bool = False  # no other call of the model follows in this backward pass
    between: Between = Between.NOTHING  # what the script has done with `.grad` since the call
    has_met: bool = False  # The ranks need no meeting, since they have accepted an offer.


_NO_GRADIENTS = ScriptGradients([])


class _Vote(NamedTuple):
    releases: int  # whether the rank's script needs the others, which ends the relay
    between: int  # a `Between`


class Passes:
    """Holds the turns of one call, and the tasks that remain. Its methods are collective.

    Args:
        state: The state of the call. Its phase says whether to begin with a relay or a replay.
        model: The called model.
        request: This rank's call.
        plan: Has the order of the turns.
        number: Equal on all ranks.
        sums_on_owner: Whether each rank is to get the gradients of its own batch.
    """

    def __init__(
        self,
        state: CallState,
        model: WatchedModel,
        request: Request,
        plan: TurnPlan,
        number: int,
        sums_on_owner: bool,
    ) -> None:
        self.state = state
        self.model = model
        self.request = request
        self.number = number
        self.sums_on_owner = sums_on_owner
        self.line = model.line
        self.early = EarlyGradients(model.weights.leaves)
        self.own_streams: list[Any] = []  # the script's, while turns run
        # This rank's own passes leave these for its script.
        self.outcome: ForwardResult | None = None
        self.input_grads: Grads = []
        self.script_tensors = ScriptTensors()
        self._has_begun = False
        self.follow(plan)

    def follow(self, plan: TurnPlan) -> None:
        """Creates the turns of `plan`, and orders their passes."""
        common = self.state, self.model, self.request
        self.plan = plan
        cache = None
        if self.request.is_unknown and not (self.model.gathers or self.state.has_result):
            cache = functools.partial(late_cache, self.model, self.request)
        self.turns = [Turn(*common, owner, self.sums_on_owner, cache) for owner in plan.owners]
        if plan.whole:
            self.turns.append(WholeTurn(*common, plan, self.sums_on_owner, cache))
        self.latest = self.turns[0]  # This turn has begun a pass last.
        # A rank that has its result already only serves the others.
        self._own = next((i for i, turn in enumerate(self.turns) if turn.is_own), None)
        sequence = tasks.relay if self.is_relayed else tasks.replay
        self._tasks = deque(sequence(range(len(self.turns)), self._own))

    @property
    def own_turn(self) -> Turn:
        assert self._own is not None
        return self.turns[self._own]

    @property
    def is_relayed(self) -> bool:
        return self.state.phase is Phase.RELAY

    @property
    def is_alone(self) -> bool:
        """Whether the further passes need no other rank."""
        return not self.plan.sizes

    @property
    def is_in_smaller_group(self) -> bool:
        return self.request.runtime is not self.model.runtime

    def awaiting(self, do: Do) -> list[Turn]:
        """Returns the turns for which such a task remains, the next one first."""
        return [self.turns[task.turn] for task in self._tasks if task.do is do]

    # The order

    def run_until(self, *stops: Do, gradients: ScriptGradients = _NO_GRADIENTS) -> None:
        """Runs the tasks before the next one among `stops`, or else all that remain."""
        while self._tasks and self._tasks[0].do not in stops:
            self._run(self._tasks.popleft(), gradients)
        if not self._tasks and self.is_relayed:
            self.state.move_to(Phase.REPLAY)  # which a further backward pass would be

    def _run(self, task: Task, gradients: ScriptGradients) -> None:
        """RETURN needs no work here, since the script's call has stopped before it."""
        turn = self.turns[task.turn]
        if task.do is Do.FORWARD:
            self.forward(turn)
        elif task.do is Do.DROP:
            self.drop(turn)
            heap.trim(self.request.device)
        elif task.do is Do.VOTE:
            self._vote(between=gradients.between if turn.is_own else Between.NOTHING)
        elif task.do is Do.MEET and not gradients.has_met:
            self.model.meetings.meet_for_backward(self.number)
        elif task.do is Do.BACKWARD:
            self.on_worker(self._backward, turn, gradients)

    def release(self) -> None:
        """Ends a relay, and runs the forward passes that let the other ranks return."""
        self._vote(releases=True)
        self.run_until(Do.MEET)

    def expect_backward(self) -> None:
        """Leaves only the backward pass of each turn to do, as after `retain_graph`."""
        self._tasks = deque(tasks.backward_passes(range(len(self.turns))))

    def _vote(self, releases: bool = False, between: Between = Between.NOTHING) -> None:
        """Waits for the owners of the running turns. If one needs the others, a replay follows."""
        try:
            self.latest.settle()
        except Error as error:
            raise self.model.meetings.explained(error) from None
        answers = self.model.meetings.meet(Meeting.HOLDER, self.number, *_Vote(releases, between))
        votes = [_Vote(*answer[: len(_Vote._fields)]) for answer in answers]
        position = self.turns.index(self.latest)
        if any(vote.releases for vote in votes):
            self.state.move_to(Phase.REPLAY)
            later = range(position + 1, len(self.turns))
            self._tasks = deque(tasks.replay(later, self._own, begun=[position]))
        elif self.own_turn in self.awaiting(Do.FORWARD):
            self.early.before_early_turn(Between(max(vote.between for vote in votes)))

    # The passes

    def forward(self, turn: Turn) -> None:
        """Runs the first forward pass of `turn`."""
        self.latest = turn
        is_first = not self._has_begun
        self._has_begun = True
        self.state.obstacle = None
        # Stopping a pass ends the job. Its collectives can instead run, if all ranks are in it.
        has_groups = self.model.has_several_groups or self.is_in_smaller_group
        has_all_ranks = not (has_groups or self.state.is_lone)
        self.state.runs_collectives = is_first and turn.is_split and has_all_ranks
        is_timed = turn.is_own and turn.is_split and not self.state.offer
        with self.model.replays.holds.timing_forward() if is_timed else contextlib.nullcontext():
            outcome = ForwardPass(turn).run()
        if obstacle := self.state.obstacle:
            self._give_up(obstacle, is_first)
        if turn.is_own:
            self.outcome = outcome
        if not self.is_relayed:
            turn.settle()

    def _give_up(self, why: Why, is_first: bool) -> NoReturn:
        """Ends the turns at an obstacle. After the first turn, the call cannot start again."""
        if not is_first or self.request.is_derivative:
            raise holding.too_late(why)
        self.on_worker(BackwardPass(self.latest).drop_graph, is_checked=False)
        raise NeedsAllBatches(why)

    def drop(self, turn: Turn) -> None:
        self.on_worker(BackwardPass(turn).drop_graph)

    def _backward(self, turn: Turn, gradients: ScriptGradients) -> None:
        self.latest = turn
        ends_call = not self._tasks
        precedes_forward = self.is_relayed and not ends_call
        weights = self.model.weights
        kept = weights.kept_gradients
        if turn is self.turns[0] and len(self.turns) > 1:
            kept = weights.gradients_to_keep(self.request.stream_device)
        options = self.request.fsdp_options
        is_last = gradients.is_last and ends_call
        with (
            options.restored() if precedes_forward else contextlib.nullcontext(),
            options.deferring_all_reduce(ends_call),
        ):
            backward = BackwardPass(turn)
            outcome = backward.run(gradients.grads, gradients.only, self.own_streams, is_last)
        weights.kept_gradients = kept
        if turn.is_own:
            self.input_grads = outcome.input_grads
            self.own_streams = outcome.streams
            self.script_tensors.repeat(outcome.writes, self.line)
        del outcome  # Its tensors may keep shards alive.
        turn.free_shards()
        heap.trim(self.request.device)
        if precedes_forward and not self.model.has_repeated:
            self.repeat_once(turn)
        turn.changes = None

    def repeat_once(self, turn: Turn, runs_backward: bool = True) -> None:
        """Repeats one forward pass, as a check.

        Only a repeat shows that a call changes state which reach.py has not found.
        """
        ForwardPass(turn).run(self.request.surroundings.for_repeat().run_unobserved)
        BackwardPass(turn).drop_graph(runs_backward)
        heap.trim(self.request.device)

    # What surrounds them

    @contextlib.contextmanager
    def interrupting(self) -> Iterator[None]:
        """Afterwards, gives the script its own random streams and weights again."""
        request = self.request
        self.own_streams = streams.get_states(request.stream_device)
        request.own_weights.check_unchanged(request.state.weights.changed, self.line)
        try:
            with autocast_cache.during_turns():
                yield
        finally:
            streams.set_states(request.stream_device, self.own_streams)
            request.own_weights.give_back()

    def on_worker(self, function: Callable[..., T], *args: object, **kwargs: object) -> T:
        def task() -> T:
            with self.state.joined():
                return function(*args, **kwargs)

        return threads.on_worker(self.request.stream_device, task)
