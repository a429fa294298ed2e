"""Orders the turns inside a call, which the script sees as one node of its graph.

Note [Relay and replay]
In a *relay*, a rank serves the earlier turns inside its call, and the later ones inside
`backward()`. It returns with its own result, and the others wait until it brings the gradients:

    rank 0:  | forward A | its loss | backward A | forward B |   waits  | backward B |
    rank 1:  | forward A |   waits  | backward A | forward B | its loss | backward B |

That fails if the script needs the other ranks in between (holding.py). Then all forward passes run
at once, and only the last graph is kept. The backward pass repeats the others, in a *replay*:

    both:    | forward B | forward A | its loss | backward A | forward B | backward B |
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch.cuda import OutOfMemoryError

from seqsync.errors import Error, UnsupportedError, warn
from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.backward.gradients import Between, EarlyGradients, Grads
from seqsync.torch._split.backward.parking import ParkedGradients, drop_gradients
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.outputs.backward_writes import ScriptTensors
from seqsync.torch._split.outputs.inner_outputs import InnerOutputs
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.state import present
from seqsync.torch._split.turns import heap, other_draws, threads
from seqsync.torch._split.turns.backward import BackwardPass
from seqsync.torch._split.turns.forward import ForwardPass, ForwardResult
from seqsync.torch._split.turns.messages import Derivative
from seqsync.torch._split.turns.request import Request
from seqsync.torch._split.turns.turn import Turn
from seqsync.torch._split.turns.whole_turn import WholeTurn, late_cache, plan_for_one_rank
from seqsync.torch._split.waiting import holding
from seqsync.torch._split.waiting.obstacles import ObstacleError


class NeedsAllBatches(Exception):  # noqa: N818
    """Says that the first turn has run a collective or a log."""

    def __init__(self, why: Why) -> None:
        self.why = why


class _Vote(NamedTuple):
    releases: int  # whether the rank's script needs the others, which ends the relay
    between: int  # a `Between`


class Wish(NamedTuple):
    """Says what the script's running backward pass wants of a call."""

    accumulates: bool  # or else it is `torch.autograd.grad`
    weights: dict[int, Tensor] | None  # by position, if the script has named those that it wants
    creates_graph: bool
    retains_graph: bool
    unfinished: set[CallInTurns]  # the model's calls in this pass
    found: dict[int, Tensor]  # the gradients that `torch.autograd.grad` returns, by a weight's id


class CallInTurns:
    """Runs the calls that the ranks of a group make at one line. See Note [Relay and replay].

    Its public methods are collective.

    Args:
        state: The state of the call. Its phase says whether to begin with a relay or a replay.
        model: The called model.
        request: This rank's call.
        plan: Has the order of the turns.
        number: Equal on all ranks.
        sums_on_owner: Whether each rank is to get the gradients of its own batch.
        is_of_wrapper: Whether the script has called DeepSpeed's engine, and not a part of it.
    """

    def __init__(
        self,
        state: CallState,
        model: WatchedModel,
        request: Request,
        plan: TurnPlan,
        number: int,
        sums_on_owner: bool,
        is_of_wrapper: bool = False,
    ) -> None:
        self.state = state
        state.on_release(self._release)
        self.model = model
        self.sums_on_owner = sums_on_owner
        self.is_in_smaller_group = request.runtime is not model.runtime
        self._is_of_wrapper = is_of_wrapper
        self.anchor = torch.empty(0, device=request.device, requires_grad=True)
        if request.options.fsdp1_call:
            self.anchor = request.options.fsdp1_call.linked(self.anchor)
        self.wish: Wish | None = None
        self._request = request
        self._number = number
        self._lock = threading.RLock()  # Another thread may release the call.
        self._line = model.line
        self._is_alone = not plan.sizes  # The call's further passes need no other rank.
        # The other ranks may leave out the backward pass of such a call.
        self.is_optional = state.offer is not None and not model.communicates
        self._masks_before = request.runtime.dropout.other_masks
        self._has_had_backward = False
        self._has_other_masks = False  # known once the call has returned
        self._follow(plan)
        self._unstarted = self._turns.copy()
        self._due: list[Turn] = []  # for a backward pass, the next one last
        self._outcome: ForwardResult | None = None
        self._early = EarlyGradients(model.weights.leaves)
        self._between = Between.NOTHING
        self._own_streams: list[Any] = []  # the script's, while turns run
        self._input_grads: Grads = []
        self._script_tensors = ScriptTensors()

    def _follow(self, plan: TurnPlan) -> None:
        """Creates the turns of `plan`."""
        common = self.state, self.model, self._request
        self.plan = plan
        cache = None
        if self._request.is_unknown and not (self.model.gathers or self.state.has_result):
            cache = functools.partial(late_cache, self.model, self._request)
        self._turns = [Turn(*common, owner, self.sums_on_owner, cache) for owner in plan.owners]
        if plan.whole:
            self._turns.append(WholeTurn(*common, plan, self.sums_on_owner, cache))
        self._latest = self._turns[0]  # This turn has begun a pass last.

    @property
    def inner_outputs(self) -> InnerOutputs:
        return self._request.inner_outputs

    @property
    def _is_relayed(self) -> bool:
        return self.state.phase is Phase.RELAY

    @contextlib.contextmanager
    def _computing(self) -> Iterator[None]:
        """Surrounds the turns that interrupt this rank's script."""
        request = self._request
        self._own_streams = streams.get_states(request.stream_device)
        try:
            yield
        except (NeedsAllBatches, failures.BeginAgain):
            self.state.move_to(Phase.NEW)
            raise
        except BaseException as error:
            may_restart = self.state.rewind is not None
            if not self._is_alone:
                self.model.failures.abort(error, may_restart)
            if isinstance(error, OutOfMemoryError) and not (may_restart and self.state.offer):
                self._note_lost_batch()
            is_between_passes = self.state.phase in (Phase.RELAY, Phase.REPLAY)
            self.state.move_to(Phase.NEW if may_restart and is_between_passes else Phase.ENDED)
            raise
        finally:
            request.frozen.give_back()
            streams.set_states(request.stream_device, self._own_streams)

    @contextlib.contextmanager
    def _resumed(self) -> Iterator[None]:
        """Interrupts the script after the call has returned. Afterwards, no rank is held."""
        state = self.state
        with self._lock:
            self._check_not_failed()
            state.move_to(Phase.RELAY if state.phase is Phase.HOLDING else Phase.REPLAY)
            with state.joined(), other_draws.diverted(), self._computing():
                yield
            state.move_to(Phase.RELEASED)

    def _check_not_failed(self) -> None:
        if self.state.phase is Phase.ENDED:
            raise Error(f"a turn of the call at {self.model.line} has failed; call the model again")

    def _on_worker(self, function: Any, *args: object) -> Any:
        def task() -> Any:
            with self.state.joined():
                return function(*args)

        return threads.on_worker(self._request.stream_device, task)

    # The script's call

    def run(self) -> Any:
        """Serves the turns that precede this rank's loss, and returns the result of its call."""
        # A planned step would come too late for an encoder that runs before the first attention.
        nbytes = max((nbytes for _, nbytes in self.plan.sizes), default=0)
        self.model.largest_turn.prepare_for(nbytes // self._request.runtime.group.size)
        if self._request.has_gradients:
            self.model.weights.kept_gradients = None
        with other_draws.diverted():
            value, is_differentiable = self._run()
        if not self._request.has_gradients:
            if self._request.module is self.model.module and len(self._turns) > 1:
                self.model.reducer.end_without_gradients()
            return value
        if self.is_optional:
            self.state.move_to(Phase.RELEASED)
            return value
        self._early.before_return()
        self.model.replays.holds.begin()
        self.state.move_to(Phase.HOLDING if self._is_relayed else Phase.RETURNED)
        if self._latest.large:
            self._latest.large.interrupt = weakref.WeakMethod(self._fetching)
        if not is_differentiable:
            self._release(None)
        return value

    def _run(self) -> tuple[Any, bool]:
        offer = self.state.offer if self.state.rewind else None
        with self._computing():
            if offer and offer.is_checkpointed:  # A turn must not run inside that checkpoint.
                errors = self._on_worker(self._run_offered)
            elif self.is_in_smaller_group and not self.model.gathers:
                errors = self._start_in_smaller_group()
            else:
                errors = self._run_offered() if offer else self._start()
        self.state.rewind = None
        if errors:
            self._raise_on_owners(errors)
        with self._computing():
            if self.plan.only_measures:
                self._end_measurement()
            while self._is_relayed and not self._due[-1].is_own and self._vote():
                self._on_worker(self._serve, [], None, False)
                self._advance()
            if self._due and not self._request.has_gradients:
                BackwardPass(self._due.pop()).drop_graph()
        if self.state.has_result:
            self.model.changing[self._request.module] = self._request.state.changing()
            return None, False
        return self._give_to_script()

    def _end_measurement(self) -> NoReturn:
        """Drops the forward pass, which no script has seen, so that the ranks decide again."""
        self._outcome = None
        turn = self._due.pop()
        self._on_worker(BackwardPass(turn).drop_graph)
        if not self.model.has_repeated:  # A whole call may follow, which nothing would check.
            self._on_worker(self._repeat_once, turn, False)
            # This check has followed no backward pass, so a later call must make it again.
            self.model.has_repeated = False
        self._request.runtime.dropout.other_masks = self._masks_before  # No result has those masks.
        self.state.is_measured = True
        assert self.model.adapter
        self.model.adapter.record.end_own()  # The dropped pass gets no loss.
        raise failures.BeginAgain

    def _run_offered(self) -> dict[int, OutOfMemoryError]:
        """Runs `_start` and all checks, while a failure can still let the call run whole."""
        runtime = self._request.runtime
        with torch.set_grad_enabled(self._request.has_gradients):
            if errors := self._start():
                return errors
        if self._request.has_gradients:
            self._due[-1].check()
        else:
            BackwardPass(self._due.pop()).drop_graph()
        self._check_masks()
        runtime.jobs.commit()  # the step of a call without a backward pass would time out
        runtime.group.numbers(0)  # no rank goes on while another may still fail
        if lockstep := self.model.failures.lockstep:
            lockstep.check(runtime.group)
        return {}

    def _check_masks(self) -> None:
        """Raises if an unsplit pass may have to repeat the call, and would get other masks."""
        request = self._request
        assert self.state.offer
        if not (request.needs_plain_masks and self._has_drawn_other_masks()):
            return
        request.runtime.dropout.other_masks = self._masks_before  # No result will have those masks.
        if request.has_gradients and not self.state.offer.is_checkpointed:
            raise UnsupportedError(
                "one rank alone could not repeat the dropout masks of its attention; if all ranks "
                "run this call and its backward pass, set SEQSYNC_SPLIT_CALLS=all"
            )
        raise UnsupportedError(
            "its dropout would get other masks if the script repeated the call, as a "
            "checkpoint does; checkpoint its layers, or call it in eval mode"
        )

    def _has_drawn_other_masks(self) -> bool:
        return self._request.runtime.dropout.other_masks > self._masks_before

    def _advance(self) -> None:
        """Runs the next forward pass. A replay takes them backwards, to keep the first graph."""
        if self._due:
            self._on_worker(BackwardPass(self._due[-1]).drop_graph)
            heap.trim(self._request.device)
        is_first = len(self._unstarted) == len(self._turns)
        turn = self._latest = self._unstarted.pop(0 if self._is_relayed else -1)
        self._due.append(turn)
        self.state.obstacle = None
        # Stopping a pass ends the job. Its collectives can instead run, if all ranks are in it.
        has_groups = self.model.has_several_groups or self.is_in_smaller_group
        self.state.runs_collectives = is_first and turn.is_split and not has_groups
        is_timed = turn.is_own and turn.is_split and not self.state.offer
        with self.model.replays.holds.timing_forward() if is_timed else contextlib.nullcontext():
            outcome = ForwardPass(turn).run()
        if obstacle := self.state.obstacle:
            self._give_up(obstacle, is_first)
        if turn.is_own:
            self._outcome = outcome
        if not self._is_relayed:
            turn.settle()

    def _give_up(self, why: Why, is_first: bool) -> None:
        """Ends the turns at an obstacle. After the first turn, the call cannot start again."""
        if not is_first or self._request.is_derivative:
            raise holding.too_late(why)
        self._on_worker(
            functools.partial(BackwardPass(self._due.pop()).drop_graph, is_checked=False)
        )
        raise NeedsAllBatches(why)

    def _finish_forward_passes(self) -> None:
        while self._unstarted and not self._is_relayed:
            self._advance()

    def _give_to_script(self) -> tuple[Any, bool]:
        """Applies this rank's own pass. Returns its value, and whether that needs a gradient."""
        request = self._request
        self._has_other_masks = self._has_drawn_other_masks()
        outcome, self._outcome = self._outcome, None
        assert outcome
        with torch.set_grad_enabled(request.has_gradients):
            apply = compat.raw_apply(_Node)
            tensors = apply(self, outcome.tensors, self.anchor, *request.differentiable)
        originals = {i: request.state_tensors[j] for i, j in outcome.passed_on.items()}
        given = [originals.get(i, x) for i, x in enumerate(tensors)]
        streams.set_states(request.stream_device, request.advanced(outcome.streams))
        if request.is_derivative:
            unpacked = outcome.results.unpack(given)
            self._own_turn.apply(unpacked.edits)
            self._script_tensors.repeat(outcome.backward_writes, self._line)
        else:
            request.state.keep(outcome.state)
            for write in outcome.late_writes:
                write.apply(request.state_tensors)
            passed = [*request.argument_tensors, *request.state_tensors]
            unpacked = outcome.results.unpack(given, passed)
            edits = unpacked.edits
            request.inner_outputs = outcome.results.inner
            self._script_tensors = ScriptTensors(unpacked.counterparts)
            self._own_turn.apply(edits)
            if request.has_gradients:
                further = request.argument_objects | present.objects_in(edits, "new", request.state)
                used = self._own_turn.further_paths
                request.present.note_return({k: x for k, x in further.items() if k in used})
                request.watch_writes(unpacked.saved, self._own_turn.log.plain)
                request.present.is_read_later = self._own_turn.repeats_model_code()
            request.forget_script()
            self.model.changing[request.module] = request.state.changing()
        return unpacked.value, any(x.requires_grad for x in tensors)

    @property
    def _own_turn(self) -> Turn:
        return next(turn for turn in self._turns if turn.is_own)

    # See Note [Running out of memory] in failures.py

    def _start(self) -> dict[int, OutOfMemoryError]:
        """Runs the forward passes that precede any rank's return. Returns their errors by owner."""
        errors = {}
        is_started = False
        while self._unstarted and not is_started:
            try:
                self._advance()
            except OutOfMemoryError as error:
                if not self.model.failures.recover(error):
                    raise
                errors[self._due.pop().owner] = error
            is_started = self._is_relayed and not errors
        if errors and self._due:
            self._on_worker(BackwardPass(self._due.pop()).drop_graph)
        are_in_step = self.model.communicates and self._request.has_gradients
        if errors and are_in_step and self.model.has_several_groups:
            if self._is_relayed:  # the other groups wait for this one's gradients
                self._vote(releases=True)
            self.model.failures.retry = failures.Retry(self.plan, self._number)
        return errors

    def _start_in_smaller_group(self) -> dict[int, OutOfMemoryError]:
        """Runs `_start`. After any error, all ranks begin the call again on a larger group."""
        runtime = self._request.runtime
        has_failed = False
        try:
            self._start()
        except Exception as error:
            has_failed = True
            runtime.jobs.abort(error)
            failures.free_activations(error)
        if not self.model.meetings.on_any_rank(Meeting.HOLDER, self._number, has_failed):
            return {}
        size = runtime.group.size
        text = f"no longer uses groups of {size} ranks, since a turn has failed on one"
        self.model.run.report(text)
        self.model.least_group_size = size + 1
        runtime.jobs.abort(Error(text))
        self.model.failures.graph_version += 1
        self.state.rewind = self._outcome = None
        while self._due:
            BackwardPass(self._due.pop()).drop_graph()
        raise failures.BeginAgain(text)

    def _raise_on_owners(self, errors: dict[int, OutOfMemoryError]) -> NoReturn:
        """Raises this rank's own error, or else has its call begin again."""
        rank = self._request.runtime.group.rank
        self._outcome = None
        self.state.move_to(Phase.NEW)
        try:
            if rank in errors and self._request.is_unknown and self.model.failures.can_restart():
                raise ObstacleError(Reason.SHORT_OF_MEMORY)
            if rank in errors:
                raise errors[rank]
            raise failures.BeginAgain(*errors.popitem()[1].args)
        finally:
            errors.clear()  # The errors would otherwise form a cycle with their tracebacks.

    def _note_lost_batch(self) -> None:
        """Notes that this rank raises for another's batch. With sharded weights, all ranks must."""
        if self._latest.is_own or self.model.gathers:
            return
        group = self._request.runtime.group
        owner = group.transport.first_rank + self._latest.owner
        warn(f"the batch of rank {owner} was short of memory, and its whole group loses the step")
        if self.plan.sizes[group.rank] < self.plan.sizes[self._latest.owner]:
            self.model.failures.lost_batch = failures.LostBatch(owner, self.model.line)

    # Between the call and the backward pass

    def _vote(self, releases: bool = False, between: Between = Between.NOTHING) -> bool:
        """Waits for the owners of the running turns. Returns whether all bring gradients."""
        try:
            self._latest.settle()
        except Error as error:
            raise self.model.meetings.explained(error) from None
        answers = self.model.meetings.meet(Meeting.HOLDER, self._number, *_Vote(releases, between))
        votes = [_Vote(*answer[: len(_Vote._fields)]) for answer in answers]
        if any(vote.releases for vote in votes):
            self.state.move_to(Phase.REPLAY)
            self._finish_forward_passes()
        elif self._own_turn in self._unstarted:
            self._early.before_early_turn(Between(max(vote.between for vote in votes)))
        return self._is_relayed

    @contextlib.contextmanager
    def _fetching(self) -> Iterator[None]:
        """Interrupts a thread of the script while the waiting ranks send it an output.

        This call keeps its phase, so that another thread still finds it and can release it.
        """
        with self._lock, phases.new_call(self.model, Phase.AGREEING):
            self._check_not_failed()
            try:
                yield
            except BaseException as error:
                self.model.failures.abort(error)
                self.state.move_to(Phase.ENDED)
                raise

    def _release(self, cause: str | None) -> None:
        """Turns a relay into a replay, since this rank's script needs the others."""
        if cause:
            self.model.replays.note_wait(cause)
        with self._lock:
            if self.state.phase is Phase.HOLDING:
                with self._resumed():
                    self._on_worker(self._vote, True)
            elif self.state.phase is Phase.RETURNED:
                self.state.move_to(Phase.RELEASED)

    # The script's backward pass

    def before_backward(self) -> None:
        """Checks what the script has done with the gradients since the call.

        It precedes the first node of a pass that will accumulate gradients through this call.
        """
        if self.state.phase is Phase.RELEASED and self._early.expected is None:
            return
        self._between = self._early.before_backward()
        line = self._early.line_of_use
        # If each owner sums its own gradients, an earlier turn has left this rank's alone.
        if self._early.has_lost_some(self._between) and not (line and self.sums_on_owner):
            place = f", as at {line}," if line else ""
            with self._resumed():
                raise UnsupportedError(
                    f"some ranks clear or use the gradients between the call at {self.model.line} "
                    f"and backward(){place} and others do not; do that on all ranks, before the "
                    "call, or after backward()"
                )
        self._early.expected = None
        fsdp1_call = self._request.options.fsdp1_call
        can_hide = fsdp1_call is None or fsdp1_call.has_ordinary_gradients
        if self._between is Between.CHANGES or (self._between is Between.CLEARS and not can_hide):
            self._release(f"a use of the gradients after the call at {self.model.line}")

    def backward(self, grads: Grads) -> Grads:
        """Serves all remaining turns, and returns the gradients of this rank's inputs."""
        self._check_not_failed()
        wish = self.wish
        if wish is None:
            raise UnsupportedError(
                f"the backward pass of the call at {self.model.line} runs inside another; call "
                "backward() from the script itself"
            )
        grads = [None if grad is None else lazy.computed(grad) for grad in grads]
        if not wish.accumulates:
            serve = self._differentiate
        else:
            serve = self._accumulate_with_graph if wish.creates_graph else self._accumulate
        try:
            return serve(grads, wish)
        finally:
            self._request.present.end_pass(not (wish.retains_graph or self._request.is_derivative))

    def _accumulate(self, grads: Grads, wish: Wish) -> Grads:
        if self.state.offer is None:
            self.model.replays.holds.end()
        elif self.state.offer.on_backward:
            self.state.offer.on_backward()
        if self.state.phase is not Phase.HOLDING and phases.of_process(Phase.HOLDING):
            holding.release("the backward pass of another call")
        wish.unfinished.discard(self)
        if self._has_had_backward and self.model.reducer.averages_once:
            self._keep_own_gradients()
        self._has_had_backward = True
        if self._is_of_wrapper and (scale := self.model.reducer.scale()) != 1:
            grads = [None if grad is None else grad * scale for grad in grads]
        only = None if wish.weights is None else list(wish.weights)
        unsent = self._request.present.find_changes().unsent
        if unsent and self._own_turn.repeats_model_code():
            self._release(f"a change of {unsent} that cannot be sent to the other ranks")
        with self._resumed():
            self._request.present.check_complete(self._line)
            if self.is_optional:
                self._on_worker(self._serve_if_all_come, grads, only)
            else:
                self._on_worker(self._serve_all, grads, only, not wish.unfinished)
        if not wish.unfinished:
            self.model.replays.end_step()
            self.model.short_calls.note_peak(self._request.stream_device)
        self._due = self._turns[::-1]  # With `retain_graph`, all turns are due again.
        if not wish.retains_graph:  # A loss that the script keeps must not keep its batch alive.
            self._request.argument_objects = {}
        input_grads, self._input_grads = self._input_grads, []
        return input_grads

    def _keep_own_gradients(self) -> None:
        """Precedes a further backward pass through a retained graph, which gets no average."""
        self.sums_on_owner = True
        for turn in self._turns:
            turn.sums_on_owner = turn.is_split

    def _serve_all(self, grads: Grads, only: list[int] | None, is_last: bool) -> None:
        """Goes on with the relay while every owner brings its gradients, and replays the rest."""
        between = self._between
        while self._is_relayed and self._due and self._vote(between=between):
            between = Between.NOTHING
            self._serve(grads, only, is_last)
            if self._unstarted:
                self._advance()
        if self._is_relayed:
            self.state.move_to(Phase.REPLAY)
        if self._due:
            self.model.meetings.meet_for_backward(self._number)
        while self._due:
            self._serve(grads, only, is_last)

    def _serve_if_all_come(self, grads: Grads, only: list[int] | None) -> None:
        """Offers the backward pass, since other ranks may have left the call out of their loss."""
        if not self._is_alone:
            if why_alone := self.model.meetings.offer_backward(self._number, self._line).why_alone:
                reason: str | None = f"other ranks do not run it: {why_alone}"
            else:
                reason = self._try_to_serve(grads, only)
            if reason is None:
                self.model.replays.report(f"a rank might skip the backward pass of {self._line}")
                return
            self._check_repeatable_whole(reason)
            what = f"the backward pass of the call at {self._line}"
            self.model.warn_of_whole(f"{what} runs unsplit, since {reason}")
            self._is_alone = True
            self._follow(plan_for_one_rank(self._request))
            self._due = self._turns.copy()
        self._serve(grads, only, is_last=False)

    def _check_repeatable_whole(self, reason: str) -> None:
        """Raises if an unsplit repeat would differentiate other dropout masks than the call had."""
        if self._has_other_masks:
            raise UnsupportedError(
                f"the backward pass of the call at {self._line} must run unsplit, since {reason}. "
                "It cannot repeat the dropout masks of the split call; set that model's dropout "
                "to 0, or run the same backward pass on all ranks"
            )

    def _try_to_serve(self, grads: Grads, only: list[int] | None) -> str | None:
        """Runs all backward passes. If one fails, it undoes them and returns the reason."""
        own_streams = self._own_streams
        weights = self._latest.reached_weights()
        self.state.rewind = self.model.failures.rewinder()
        with ParkedGradients(weights):
            try:
                while self._due:
                    self._serve(grads, only, is_last=False)
                self._request.runtime.group.numbers(0)  # No rank goes on while one may still fail.
                return None
            except Exception as error:
                obstacle = self.model.failures.restart(self.state, error)
                if obstacle is None:
                    raise
            finally:
                self.state.rewind = None
            drop_gradients(weights)
        self._own_streams = own_streams
        self.model.failures.obstacles.add(self._request.module, obstacle, is_lasting=False)
        return str(obstacle)

    def _serve(self, grads: Grads, only: list[int] | None, is_last: bool) -> None:
        """Runs the next backward pass."""
        turn = self._latest = self._due.pop()
        ends_call = not (self._due or self._unstarted)
        weights = self.model.weights
        kept = weights.kept_gradients
        if turn is self._turns[0] and len(self._turns) > 1:
            kept = weights.gradients_to_keep(self._request.stream_device)
        options = self._request.fsdp_options
        with (
            options.restored() if self._unstarted else contextlib.nullcontext(),
            options.deferring_all_reduce(ends_call),
        ):
            outcome = BackwardPass(turn).run(grads, only, self._own_streams, is_last and ends_call)
        weights.kept_gradients = kept
        if turn.is_own:
            self._input_grads = outcome.input_grads
            self._own_streams = outcome.streams
            self._script_tensors.repeat(outcome.writes, self._line)
        del outcome  # Its tensors may keep shards alive.
        turn.free_shards()
        heap.trim(self._request.device)
        if self._unstarted and not self.model.has_repeated:
            self._repeat_once(turn)
        turn.changes = None

    def _repeat_once(self, turn: Turn, runs_backward: bool = True) -> None:
        """Repeats one forward pass, as a check.

        Only a repeat shows that a call changes state which reach.py has not found.
        """
        ForwardPass(turn).run(self._request.surroundings.for_repeat().run_unobserved)
        BackwardPass(turn).drop_graph(runs_backward)
        heap.trim(self._request.device)

    def _accumulate_with_graph(self, grads: Grads, wish: Wish) -> Grads:
        """Serves `backward(create_graph=True)`, which only an offered call can do."""
        weights = wish.weights
        if weights is None:
            weights = {i: p for i, p in enumerate(self.model.weights.leaves()) if p.requires_grad}
        wish = wish._replace(weights=weights, found={})
        input_grads = self._differentiate(grads, wish)
        for p in weights.values():
            if (grad := wish.found.get(id(p))) is not None:
                p.grad = grad if p.grad is None else p.grad + grad
        return input_grads

    def _do_all_differentiate(self) -> bool:
        """Offers a derivative, unless it must not fail. Split attention has no second one."""
        assert self.state.offer
        if self._is_alone or not self.state.offer.is_common:
            return False
        with self._resumed():
            result = self.model.meetings.offer_backward(
                self._number, self._line, Meeting.DERIVATIVE
            )
        return result.why_alone is None

    def _differentiate(self, grads: Grads, wish: Wish) -> Grads:
        """Returns gradients as the result of a further call, which may itself be differentiated."""
        holding.release("torch.autograd.grad")
        weights = wish.weights or {}
        inputs = len(self._request.differentiable)
        random_states = streams.get_states(self._request.stream_device)
        derivative = Derivative(grads, list(weights), inputs, wish.creates_graph, random_states)
        request = self._request.with_derivative(derivative)
        if self.is_optional and not self._do_all_differentiate():
            self._check_repeatable_whole("other ranks do not call torch.autograd.grad")
            self.model.warn_of_whole(f"torch.autograd.grad repeats the call at {self._line} whole")
            plan, number = plan_for_one_rank(request), self._number
        else:
            with self._resumed():
                plan, number = (
                    self.plan,
                    self.model.meetings.next_number(Meeting.DERIVATIVE, self._number),
                )
                self._on_worker(BackwardPass(self._due[-1]).drop_graph)
        with phases.new_call(self.model, Phase.AGREEING) as state:
            state.move_to(Phase.REPLAY)
            state.offer = self.state.offer
            call = CallInTurns(state, self.model, request, plan, number, self.sums_on_owner)
            call._script_tensors = self._script_tensors
            with other_draws.diverted(), call._computing():
                call._on_worker(call._finish_forward_passes)
            found, _ = call._give_to_script()
            state.move_to(Phase.RELEASED)
        for p, grad in zip(weights.values(), found[inputs:], strict=True):
            if grad is not None:
                wish.found[id(p)] = grad + wish.found[id(p)] if id(p) in wish.found else grad
        return list(found[:inputs])


class _Node(torch.autograd.Function):
    """Stands for the call in the script's graph. Its `anchor` always needs a gradient."""

    @staticmethod
    def forward(
        ctx: Any, call: CallInTurns, outputs: list[Tensor], anchor: Tensor, *inputs: Tensor | None
    ) -> tuple[Tensor, ...]:
        ctx.call_in_turns = call
        ctx.is_differentiable = [x.requires_grad for x in outputs]
        ctx.set_materialize_grads(False)
        results = [x.detach() for x in outputs]
        ctx.mark_non_differentiable(
            *(y for x, y in zip(outputs, results, strict=True) if not x.requires_grad)
        )
        return tuple(results)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        call: CallInTurns | None = ctx.call_in_turns
        if call is None:
            raise RuntimeError(
                "Trying to backward through the graph a second time. Specify retain_graph=True if "
                "you need to backward through the graph a second time."
            )
        if call.wish and not call.wish.retains_graph:
            ctx.call_in_turns = None
        pairs = zip(grads, ctx.is_differentiable, strict=True)
        input_grads = call.backward([grad for grad, is_used in pairs if is_used])
        if ctx.call_in_turns is None:  # plans must not depend on the garbage collector
            call.state.move_to(Phase.ENDED)
        are_needed = zip(input_grads, ctx.needs_input_grad[3:], strict=True)
        needed = (grad if is_needed else None for grad, is_needed in are_needed)
        # Without a gradient, the anchor's node would run on autograd's thread for the CPU.
        return None, None, call.anchor.detach() if call.anchor.grad_fn else None, *needed
