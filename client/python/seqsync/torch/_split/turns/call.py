"""Stands for a call with turns in its script, which sees it as one node of its graph.

The script's call and its `backward()` each run a part of the passes. See Note [Relay and replay]
in tasks.py.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._sharded.operand_check import ReturnedOutputs
from seqsync.torch._split import phases
from seqsync.torch._split.backward.gradients import Between, Grads
from seqsync.torch._split.model import failures
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.outputs import lazy
from seqsync.torch._split.outputs.backward_writes import ScriptTensors
from seqsync.torch._split.outputs.inner_outputs import InnerOutputs
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.state import present
from seqsync.torch._split.turns import recovery
from seqsync.torch._split.turns.backward import BackwardPass
from seqsync.torch._split.turns.messages import Derivative
from seqsync.torch._split.turns.passes import Passes, ScriptGradients
from seqsync.torch._split.turns.tasks import Do
from seqsync.torch._split.turns.whole_turn import plan_for_one_rank
from seqsync.torch._split.waiting import holding


class Wish(NamedTuple):
    """Says what the script's running backward pass wants of a call."""

    accumulates: bool  # or else it is `torch.autograd.grad`
    weights: dict[int, Tensor] | None  # by position, if the script has named those that it wants
    creates_graph: bool
    retains_graph: bool
    unfinished: set[CallInTurns]  # the model's calls in this pass
    found: dict[int, Tensor]  # the gradients that `torch.autograd.grad` returns, by a weight's id


class CallInTurns:
    """Runs the calls that the ranks of a group make at one line. Its methods are collective.

    Args:
        passes: The turns of the call, none of which has begun.
        is_of_wrapper: Whether the script has called DeepSpeed's engine, and not a part of it.
    """

    def __init__(self, passes: Passes, is_of_wrapper: bool = False) -> None:
        request = passes.request
        self.passes = passes
        self.state = passes.state
        self.state.on_release(self._release)
        self.model = passes.model
        self.anchor = torch.empty(0, device=request.device, requires_grad=True)
        if request.options.fsdp1_call:
            self.anchor = request.options.fsdp1_call.linked(self.anchor)
        self.wish: Wish | None = None
        # The other ranks may leave out the backward pass of such a call.
        self.is_optional = self.state.offer is not None and not self.model.communicates
        self._request = request
        self._is_of_wrapper = is_of_wrapper
        self._lock = threading.RLock()  # Another thread may release the call.
        self._masks_before = request.runtime.dropout.other_masks
        self._has_other_masks = False  # known once the call has returned
        self._has_had_backward = False
        self._between = Between.NOTHING

    @property
    def inner_outputs(self) -> InnerOutputs:
        return self._request.inner_outputs

    @contextlib.contextmanager
    def _computing(self) -> Iterator[None]:
        """Surrounds the turns that interrupt this rank's script."""
        with self.passes.interrupting(), recovery.guarding(self.passes):
            yield

    @contextlib.contextmanager
    def _resumed(self) -> Iterator[None]:
        """Interrupts the script after the call has returned. Afterwards, no rank is held."""
        state = self.state
        with self._lock:
            self._check_not_failed()
            state.move_to(Phase.RELAY if state.phase is Phase.HOLDING else Phase.REPLAY)
            with state.joined(), self._request.diverting_draws(), self._computing():
                yield
            state.move_to(Phase.RELEASED)

    def _check_not_failed(self) -> None:
        if self.state.phase is Phase.ENDED:
            raise Error(f"a turn of the call at {self.model.line} has failed; call the model again")

    # The script's call

    def run(self) -> Any:
        """Serves the turns that precede this rank's loss, and returns the result of its call."""
        # A planned step would come too late for an encoder that runs before the first attention.
        nbytes = max((nbytes for _, nbytes in self.passes.plan.sizes), default=0)
        share = nbytes // self._request.runtime.group.size
        self.model.largest_turn.prepare_for(share, self._request.stream_device)
        if self._request.has_gradients:
            self.model.weights.kept_gradients = None
        with self._request.diverting_draws():
            value, is_differentiable = self._run()
        if not self._request.has_gradients:
            if self._request.module is self.model.module and len(self.passes.turns) > 1:
                self.model.reducer.end_without_gradients()
            return value
        if self.is_optional:
            self.state.move_to(Phase.RELEASED)
            return value
        self.passes.early.before_return()
        self.model.replays.holds.begin()
        self.state.move_to(Phase.HOLDING if self.passes.is_relayed else Phase.RETURNED)
        if self.passes.latest.large:
            self.passes.latest.large.interrupt = weakref.WeakMethod(self._fetching)
        if not is_differentiable:
            self._release(None)
        return value

    def _run(self) -> tuple[Any, bool]:
        passes = self.passes
        with self._computing():
            errors = self._start()
        self.state.rewind = None
        if errors:
            recovery.raise_on_owners(passes, errors)
        with self._computing():
            if passes.plan.only_measures:
                self._end_measurement()
            passes.run_until(Do.RETURN)
            if not self._request.has_gradients:
                BackwardPass(passes.latest).drop_graph()
        if self.state.has_result:
            self.model.changing[self._request.module] = self._request.state.changing()
            return None, False
        return self._give_to_script()

    def _start(self) -> recovery.Errors:
        """Runs the passes after whose failure the call can still begin again."""
        passes = self.passes
        offer = self.state.offer if self.state.rewind else None
        if offer and offer.is_checkpointed:  # A turn must not run inside that checkpoint.
            return passes.on_worker(self._start_offered)
        if passes.is_in_smaller_group and not self.model.gathers:
            recovery.start_in_smaller_group(passes)
            return {}
        return self._start_offered() if offer else recovery.start(passes)

    def _end_measurement(self) -> NoReturn:
        """Drops the forward pass, which no script has seen, so that the ranks decide again."""
        passes = self.passes
        passes.outcome = None
        passes.drop(passes.latest)
        if not self.model.has_repeated:  # A whole call may follow, which nothing would check.
            passes.on_worker(passes.repeat_once, passes.latest, runs_backward=False)
            # This check has followed no backward pass, so a later call must make it again.
            self.model.has_repeated = False
        self._request.runtime.dropout.other_masks = self._masks_before  # No result has those masks.
        self.state.is_measured = True
        assert self.model.adapter
        self.model.adapter.record.end_own()  # The dropped pass gets no loss.
        raise failures.BeginAgain

    def _start_offered(self) -> recovery.Errors:
        """Runs the forward passes and all checks, while a failure can still let it run whole."""
        runtime = self._request.runtime
        with torch.set_grad_enabled(self._request.has_gradients):
            if errors := recovery.start(self.passes):
                return errors
        if self._request.has_gradients:
            self.passes.latest.check()
        else:
            BackwardPass(self.passes.latest).drop_graph()
        self._check_masks()
        runtime.jobs.commit()  # the step of a call without a backward pass would time out
        self.model.failures.confirm()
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

    def _give_to_script(self) -> tuple[Any, bool]:
        """Applies this rank's own pass. Returns its value, and whether that needs a gradient."""
        passes, request = self.passes, self._request
        self._has_other_masks = self._has_drawn_other_masks()
        outcome, passes.outcome = passes.outcome, None
        assert outcome
        is_like_whole = request.options.needs_padding and not self._has_other_masks
        if self.is_optional and is_like_whole and not request.is_derivative:
            request.returned = ReturnedOutputs(outcome.tensors)
        with torch.set_grad_enabled(request.has_gradients):
            apply = compat.raw_apply(_Node)
            tensors = apply(self, outcome.tensors, self.anchor, *request.differentiable)
        originals = {i: request.state_tensors[j] for i, j in outcome.passed_on.items()}
        given = [originals.get(i, x) for i, x in enumerate(tensors)]
        streams.set_states(request.stream_device, request.advanced(outcome.streams))
        if request.is_derivative:
            unpacked = outcome.results.unpack(given)
            passes.own_turn.apply(unpacked.edits)
            passes.script_tensors.repeat(outcome.backward_writes, passes.line)
        else:
            request.state.keep(outcome.state)
            for write in outcome.late_writes:
                write.apply(request.state_tensors)
            passed = [*request.argument_tensors, *request.state_tensors]
            unpacked = outcome.results.unpack(given, passed)
            edits = unpacked.edits
            request.inner_outputs = outcome.results.inner
            passes.script_tensors = ScriptTensors(unpacked.counterparts)
            passes.own_turn.apply(edits)
            if request.has_gradients:
                further = request.argument_objects | present.objects_in(edits, "new", request.state)
                used = passes.own_turn.further_paths
                request.present.note_return({k: x for k, x in further.items() if k in used})
                request.watch_writes(unpacked.saved, passes.own_turn.log.plain)
                request.present.is_read_later = passes.own_turn.repeats_model_code()
            request.forget_script()
            self.model.changing[request.module] = request.state.changing()
        return unpacked.value, any(x.requires_grad for x in tensors)

    # Between the call and the backward pass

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
                    self.passes.on_worker(self.passes.release)
            elif self.state.phase is Phase.RETURNED:
                self.state.move_to(Phase.RELEASED)

    # The script's backward pass

    def before_backward(self) -> None:
        """Checks what the script has done with the gradients since the call.

        It precedes the first node of a pass that will accumulate gradients through this call.
        """
        if self.state.phase is Phase.RELEASED and self.passes.early.expected is None:
            return
        self._between = self.passes.early.before_backward()
        line = self.passes.early.line_of_use
        # If each owner sums its own gradients, an earlier turn has left this rank's alone.
        if self.passes.early.has_lost_some(self._between) and not (
            line and self.passes.sums_on_owner
        ):
            place = f", as at {line}," if line else ""
            with self._resumed():
                raise UnsupportedError(
                    f"some ranks clear or use the gradients between the call at {self.model.line} "
                    f"and backward(){place} and others do not; do that on all ranks, before the "
                    "call, or after backward()"
                )
        self.passes.early.expected = None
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
        passes = self.passes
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
        if unsent and passes.own_turn.repeats_model_code():
            self._release(f"a change of {unsent} that cannot be sent to the other ranks")
        with self._resumed():
            self._request.present.check_complete(passes.line)
            if self.is_optional:
                gradients = ScriptGradients(grads, only, has_met=True)
                passes.on_worker(self._serve_if_all_come, gradients)
            else:
                gradients = ScriptGradients(grads, only, not wish.unfinished, self._between)
                passes.on_worker(passes.run_until, gradients=gradients)
        if not wish.unfinished:
            self.model.replays.end_step()
            self.model.short_calls.note_peak(self._request.stream_device)
        passes.expect_backward()  # The script may have retained its graph.
        if not wish.retains_graph:  # A loss that the script keeps must not keep its batch alive.
            self._request.argument_objects = {}
        input_grads, passes.input_grads = passes.input_grads, []
        return input_grads

    def _keep_own_gradients(self) -> None:
        """Precedes a further backward pass through a retained graph, which gets no average."""
        self.passes.sums_on_owner = True
        for turn in self.passes.turns:
            turn.sums_on_owner = turn.is_split

    def _serve_if_all_come(self, gradients: ScriptGradients) -> None:
        """Offers the backward pass, since other ranks may have left the call out of their loss."""
        passes, line = self.passes, self.passes.line
        if not passes.is_alone:
            if why_alone := self.model.meetings.offer_backward(passes.number, line).why_alone:
                reason: str | None = f"other ranks do not run it: {why_alone}"
            else:
                reason = recovery.try_backward(passes, gradients)
            if reason is None:
                self.model.replays.report(f"a rank might skip the backward pass of {line}")
                return
            self._check_repeatable_whole(reason)
            what = f"the backward pass of the call at {line}"
            self.model.warn_of_whole(f"{what} runs unsplit, since {reason}")
            passes.follow(plan_for_one_rank(self._request))
            passes.expect_backward()
        passes.run_until(gradients=gradients)

    def _check_repeatable_whole(self, reason: str) -> None:
        """Raises if an unsplit repeat would differentiate other dropout masks than the call had."""
        if self._has_other_masks:
            raise UnsupportedError(
                f"the backward pass of the call at {self.passes.line} must run unsplit, since "
                f"{reason}. It cannot repeat the dropout masks of the split call; set that model's "
                "dropout to 0, or run the same backward pass on all ranks"
            )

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
        passes = self.passes
        if passes.is_alone or not self.state.offer.is_common:
            return False
        with self._resumed():
            meetings = self.model.meetings
            result = meetings.offer_backward(passes.number, passes.line, Meeting.DERIVATIVE)
        return result.why_alone is None

    def _differentiate(self, grads: Grads, wish: Wish) -> Grads:
        """Returns gradients as the result of a further call, which may itself be differentiated."""
        passes = self.passes
        holding.release("torch.autograd.grad")
        weights = wish.weights or {}
        inputs = len(self._request.differentiable)
        random_states = streams.get_states(self._request.stream_device)
        derivative = Derivative(grads, list(weights), inputs, wish.creates_graph, random_states)
        request = self._request.with_derivative(derivative)
        if self.is_optional and not self._do_all_differentiate():
            self._check_repeatable_whole("other ranks do not call torch.autograd.grad")
            self.model.warn_of_whole(f"torch.autograd.grad repeats the call at {passes.line} whole")
            plan, number = plan_for_one_rank(request), passes.number
        else:
            with self._resumed():
                plan = passes.plan
                number = self.model.meetings.next_number(Meeting.DERIVATIVE, passes.number)
                passes.drop(passes.awaiting(Do.BACKWARD)[0])
        with phases.new_call(self.model, Phase.AGREEING) as state:
            state.move_to(Phase.REPLAY)
            state.offer = self.state.offer
            further = Passes(state, self.model, request, plan, number, passes.sums_on_owner)
            further.script_tensors = passes.script_tensors
            call = CallInTurns(further)
            with self._request.diverting_draws(), call._computing():
                further.on_worker(further.run_until, Do.RETURN)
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
