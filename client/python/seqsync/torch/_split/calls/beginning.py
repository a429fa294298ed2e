"""Has the ranks agree on a call: whether all make it, and the order of its turns."""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.averaging import experts
from seqsync.torch._models.arguments import Inputs, as_arguments, by_name
from seqsync.torch._models.call.unsplit_call import has_long_input
from seqsync.torch._models.layers.module_tree import has_stack
from seqsync.torch._models.wrap import Args, Kwargs, Method
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.calls import fitting_facts, joining_facts, large_arguments, skipping
from seqsync.torch._split.calls.joining_facts import thread
from seqsync.torch._split.decision import agreement
from seqsync.torch._split.decision.agreement import Summary
from seqsync.torch._split.decision.fitting import Fit
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.failures import Retry
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.prediction.ahead import ExpectedCall
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.prediction.tokens import Shape
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.sending.packing import Packed
from seqsync.torch._split.turns import request
from seqsync.torch._split.turns.call import CallInTurns
from seqsync.torch._split.turns.passes import Passes
from seqsync.torch._split.waiting import holding, idle, obstacles, signals
from seqsync.torch._split.waiting.obstacles import Inside, ObstacleError

_MOST_GROUPS = 64  # of a smaller size. Each is a job, and a cluster admits 400 for each user.


class ScriptCall(NamedTuple):
    """Describes a call as the script has made it."""

    module: nn.Module  # without its wrappers
    method: Method
    args: Args
    kwargs: Kwargs
    is_of_wrapper: bool  # The script has called a wrapper such as DeepSpeed's engine.


class Whole(NamedTuple):
    """Says that no rank's call takes a turn."""

    why: Why
    plan: TurnPlan | None = None  # if the ranks have made one


class Beginning:
    """Takes one call from this rank's facts to the plan of all ranks. `run` is collective."""

    def __init__(self, state: CallState, model: WatchedModel, call: ScriptCall) -> None:
        self._state = state
        self._model = model
        self._call = call
        self._module = call.module
        self._step = thread.step
        self._has_gradients = torch.is_grad_enabled()

    def run(self) -> CallInTurns | Whole:
        """Meets the other ranks, unless an earlier meeting has agreed on this call too."""
        state, model, module = self._state, self._model, self._module
        obstacles.check_layers(module)
        if self._has_gradients and model.reducer.has_joined_ranks:
            return Whole(Why(Reason.JOINED))
        holding.release("another call")
        signals.deliver()  # An earlier call without a backward pass has held them back.
        model.line = source_line()
        if self._has_gradients:
            model.failures.check_no_lost_batch()
            model.weights.local_gradients.check()
        inputs = by_name(module.forward, self._call.args, self._call.kwargs)
        if model.short_calls.ahead.skipped and self._is_trainers_call():
            signals.await_average(model.reducer.will_average())
            plan = skipping.plan_without_meeting(model, module, inputs)
            return Whole(Why(Reason.AGREED_EARLIER), plan)
        state.move_to(Phase.AGREEING)
        if state.offer:
            begin_offered_call(model)
        elif not self._have_all_come():
            return Whole(Why(Reason.ALONE, model.line))
        return self._agree(inputs)

    def _agree(self, inputs: Inputs) -> CallInTurns | Whole:
        state, model, module = self._state, self._model, self._module

        # This rank sums up its own call.
        arguments = self._packed_arguments(inputs)
        shape = Shape.of(inputs, len(arguments.data))
        has_stand_ins = state.is_lone and state.has_result
        if state.was_too_large or has_stand_ins or (self._step and self._step.generates):
            own = fitting_facts.Assessment(Fit(Reason.REQUIRED))
        else:
            model.short_calls.input_sizes = shape.sizes
            own = fitting_facts.assess(model, module, inputs, shape, bool(self._step))
        state.fit_reason, state.memory = own.fit.reason, own.memory
        size = self._size_of_call(inputs, arguments)
        cost = fitting_facts.cost_for_balance(model, module, own, shape, size)
        summary = self._summary(arguments, own.fit)._replace(size=size, peaks=own.peaks, cost=cost)
        later: list[ExpectedCall] = []
        if is_trainers := self._is_trainers_call():
            summary, later = skipping.looking_ahead(model, module, inputs, shape, summary)

        # The ranks exchange their summaries, from which each finds the same plan.
        summaries = self._exchange(summary)
        if isinstance(summaries, Whole):
            return summaries
        skipped = later[: agreement.meetings_to_skip(summaries)]
        if not state.offer:
            self._note_meeting(summaries, skips_meetings=bool(skipped))
        if not self._are_worth_turns(summaries):
            return Whole(Why(Reason.NO_LONG_INPUT))
        if is_trainers and agreement.are_at_one_batch(summaries):
            model.short_calls.ahead.agree_on(skipped)
        retry, model.failures.retry = model.failures.retry, None
        plan = retry.plan if retry else self._plan(summaries)
        for smaller in model.smaller_groups.values():
            smaller.prepare()
        if not plan.owners:
            model.runtime.jobs.commit()  # A step without a backward pass would time out.
            reason = agreement.why_no_turn_helps(summaries, model.runtime.group.size)
            reason = reason or own.fit.reason
            detail = large_arguments.largest(inputs) if reason is Reason.LARGE_ARGUMENTS else ""
            return Whole(Why(reason, detail), plan)

        # Some call takes a turn, so each rank saves its own for the group.
        if training.steps and not any(x.is_unmeasured or x.is_tight for x in summaries):
            model.short_calls.has_needed_turn |= self._has_gradients
        return self._in_turns(self._save(inputs, arguments, plan), plan, summaries, retry)

    def _in_turns(
        self,
        saved: request.Request,
        plan: TurnPlan,
        summaries: Sequence[Summary],
        retry: Retry | None,
    ) -> CallInTurns:
        """Checks the saved call, and chooses between a relay and a replay."""
        state, model = self._state, self._model
        self._check_weights(saved)
        self._check_averaged(saved, summaries)
        if not retry:  # The other groups have made this check in the first attempt, and gone on.
            self._check_state(saved, is_second_attempt=any(x.has_result for x in summaries))
        for p in saved.weights.trainable:
            model.weights.add(p)
        expects_wait = any(x.expects_wait for x in summaries)
        is_relayed = self._has_gradients and not retry and not expects_wait
        state.move_to(Phase.RELAY if is_relayed else Phase.REPLAY)
        sums_on_owner = any(x.needs_own_gradients or x.has_skipped_weights for x in summaries)
        number = retry.number if retry else model.meetings.next_number()
        passes = Passes(state, model, saved, plan, number, sums_on_owner)
        return CallInTurns(passes, self._call.is_of_wrapper)

    # Before the meeting

    def _is_trainers_call(self) -> bool:
        """Returns whether the call trains a trainer's model, whose passes have no collectives."""
        model = self._model
        is_main = self._step is not None and self._step.main is model
        is_training = is_main and self._module is model.module and self._has_gradients
        return is_training and not (self._state.offer or model.communicates)

    def _have_all_come(self) -> bool:
        model = self._model
        if model.adapter is None:
            idle.rank.wait(lambda: model.meetings.place("start"), model.begin_call)
        model.begin_call()
        if model.meetings.others_await_average() and not fitting_facts.position_of_call(model):
            return False
        with training.waiting():
            return model.meetings.have_all_come()

    def _packed_arguments(self, inputs: Inputs) -> Packed:
        """Packs the arguments. If this rank knows an obstacle, it tells the others and raises."""
        model = self._model
        obstacle = model.failures.obstacles.expected(self._module)
        if reason := model.reducer.obstacle(bool(model.runtime.tile_tokens)):
            obstacle = ObstacleError(Reason.WRAPPER, reason)
        if model.reducer.communicates and (reason := weight_hooks.obstacle_in_zero(self._module)):
            obstacle = ObstacleError(Reason.WRAPPER, reason)
        if obstacle is None:
            try:
                return request.pack_arguments(inputs, streams.device_of(model.runtime.device))
            except UnsupportedError as error:
                obstacle = ObstacleError(Reason.UNSUPPORTED, error)
        model.meetings.meet(Meeting.CALL, 0, *Summary(obstacle=obstacle.inside).numbers())
        raise obstacle.copy()

    def _size_of_call(self, inputs: Inputs, arguments: Packed) -> int:
        """Returns the bytes of the arguments, or 0 if no turn pays, as for a small head."""
        module = self._module
        if not has_stack(module):
            if not has_long_input(inputs) or fitting_facts.is_tiny(self._model, module, inputs):
                return 0
        return len(arguments.data) + sum(x.nbytes for x in arguments.tensors)

    def _summary(self, arguments: Packed, fit: Fit) -> Summary:
        state, model = self._state, self._model
        device = streams.device_of(model.runtime.device)
        kept = [type(x).__name__ for x in request.kept_on_rank(arguments)]
        autocast = torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type)
        expects_wait, needs_own_gradients = self._needs_of_backward()
        may_skip = self._has_gradients and not model.communicates
        return Summary(
            kind=zlib.crc32(repr((model.name_of(self._module), kept, autocast)).encode()),
            expects_wait=expects_wait,
            needs_own_gradients=needs_own_gradients,
            has_skipped_weights=may_skip and model.reducer.skips_weights(),
            bypasses_ddp=may_skip and not state.offer and model.reducer.is_bypassed(),
            has_mixed_gradients=model.weights.local_gradients.are_mixed,
            fits_whole=fit.is_whole,
            is_tight=fit.reason is Reason.TIGHT,
            is_unmeasured=fit.reason is Reason.UNMEASURED,
            defers_logits=fit.defers_logits,
            may_fail=fit.may_fail,
            least_ranks=self._least_ranks(fit),
            has_result=state.has_result,
            was_too_large=state.was_too_large,
            will_average=model.reducer.will_average(),
            wait_ns=training.step_wait_ns,
        )

    def _needs_of_backward(self) -> tuple[bool, bool]:
        """Returns whether the call needs a replay, and whether the rank needs its own gradients."""
        model = self._model
        if not self._has_gradients:
            return False, False
        needs_own = model.weights.needs_own_gradients()
        if not self._state.offer:
            # The backward pass of a whole call may need all ranks, and gives no notice in time.
            is_awaited = any(x.short_calls.awaiting and x.communicates for x in watched.models())
            return model.replays.expects_wait() or is_awaited, needs_own
        # No rank may wait for a backward pass that need not come. Nor need an average follow it.
        is_averaged = model.communicates or (self._module in model.layers and not model.is_found)
        return True, needs_own or not is_averaged

    def _least_ranks(self, fit: Fit) -> int:
        """Returns the smallest group that this rank allows for the turns."""
        model = self._model
        largest = model.runtime.group.size
        has_choice = model.run.is_auto and not self._state.offer and largest != 2
        if not has_choice or model.runtime.has_new_weights():
            return largest
        with_few_jobs = math.ceil(model.runtime.everyone.size / _MOST_GROUPS)
        return min(max(fit.least_ranks or largest, model.least_group_size, with_few_jobs), largest)

    # The meeting

    def _exchange(self, own: Summary) -> list[Summary] | Whole:
        """Returns the summaries of all ranks, unless this rank's call has no partner."""
        model = self._model
        while True:  # Each round has its deadline, and takes one call of another rank.
            summaries = list(map(Summary.of, model.meetings.meet(Meeting.CALL, 0, *own.numbers())))
            signals.postpone()  # All ranks of the meeting are here at the same time.
            behind = agreement.ranks_behind(summaries)
            if not behind:
                return summaries
            signals.await_average(own.will_average)  # The ranks next meet there for certain.
            if model.runtime.group.rank in behind:
                plan = skipping.plan_alone(model, self._module, own.defers_logits)
                return Whole(Why(Reason.EXTRA_CALL), plan)
            if not self._have_all_come():
                return Whole(Why(Reason.ALONE, model.line))

    def _note_meeting(self, summaries: Sequence[Summary], skips_meetings: bool) -> None:
        """Notes what the meeting of a training call says about the rest of the optimizer step."""
        model = self._model
        will_average = model.reducer.will_average()
        if skips_meetings or (model.has_several_groups and not model.communicates):
            signals.await_average(will_average)  # The ranks next meet there for certain.
        model.meetings.note_averages(will_average, [x.will_average for x in summaries])
        training.least_wait_ns = min(x.wait_ns for x in summaries)

    def _are_worth_turns(self, summaries: Sequence[Summary]) -> bool:
        """Returns whether any rank's call is large enough, or raises if none can take a turn."""
        reason = agreement.why_no_plan(summaries)
        if reason is Reason.OTHER_RANK:
            raise ObstacleError(reason, inside=Inside(max(x.obstacle for x in summaries)))
        if self._has_gradients and len({x.has_mixed_gradients for x in summaries}) > 1:
            raise UnsupportedError(
                f"before the call at {self._model.line}, only some ranks have cleared gradients "
                "that had no average yet, and so were mixed with those of other ranks' batches; "
                "clear them on all"
            )
        if reason is Reason.DIFFERENT_CALLS:
            raise ObstacleError(reason)
        return reason is None

    def _plan(self, summaries: Sequence[Summary]) -> TurnPlan:
        """Orders the calls of this rank's group."""
        model, module = self._model, self._module
        of_all = ranks_of_calls(model, module, summaries, self._has_gradients)
        size = max(of_all) if max(of_all) > 1 else model.runtime.group.size
        ranks = model.meetings.own_group(of_all, size)
        in_group = model.meetings.own_group(summaries, size)
        lengths = [x.length for x in in_group]
        order = sorted(range(size), key=lengths.__getitem__, reverse=True)
        owners = [rank for rank in order if ranks[rank] > 1]
        whole = [rank for rank in order if ranks[rank] == 1]
        rank = model.runtime.group.rank % size
        heads: Sequence[nn.Linear] = ()
        # A rank that has had its turn may have to go along, with the shortest call.
        if whole and in_group[rank if rank in whole else whole[-1]].defers_logits:
            heads = _heads_to_defer(model, module)
        may_fail = any(x.may_fail for x in summaries)
        return TurnPlan(owners, whole, heads, lengths, may_fail, any(x.is_tight for x in summaries))

    # Before the turns

    def _save(self, inputs: Inputs, arguments: Packed, plan: TurnPlan) -> request.Request:
        model, module, step = self._model, self._module, self._step
        runtime = model.runtime_for(len(plan.sizes))
        self._state.rewind = model.failures.rewinder() if model.failures.can_restart() else None
        learning = None
        if not (thread.vae_call or (step and step.generates)):
            limits = model.short_calls.limits(module, self._has_gradients)
            kind = fitting_facts.kind_of_call(model, module)
            learning = request.Learning(limits, kind, fitting_facts.position_of_call(model))
        options = request.CallDetails(
            offer=self._state.offer,
            needs_padding=not (step and step.reads_only_loss),
            runs_whole=runtime.group.rank in plan.whole,
            only_measures=plan.only_measures,
            is_first=not model.changing,
            learning=learning,
            may_allocate=model.has_new_memory.get((module, self._has_gradients), True),
            changing=model.changing.get(module),
            cache=model.large_caches[module, len(plan.sizes)],
            fsdp1_call=model.reducer.fsdp1_call(),
            weight_hooks=weight_hooks.on_gradients(module) if model.reducer.communicates else [],
        )
        # The request outlives the call, so `method` must not keep the script's arguments alive.
        original, positional = self._call.method, len(self._call.args)

        def method(inputs: Inputs) -> Any:
            args, kwargs = as_arguments(inputs, positional)
            return original(*args, **kwargs)

        return request.Request(runtime, module, method, inputs, arguments, options)

    def _check_weights(self, saved: request.Request) -> None:
        """Raises unless turns can use the weights of the call."""
        model = self._model
        trainable = saved.weights.trainable
        vae_call = thread.vae_call
        if vae_call and vae_call.is_grad_enabled and (saved.differentiable or trainable):
            raise UnsupportedError(joining_facts.TRAINS_BESIDE_VAE)
        if model.is_found:
            used = set(map(id, saved.weights.all))
            trained = set(map(id, trainable)) if saved.has_gradients else set()
            for other in (x for x in watched.models() if not x.is_found):
                if not other.weights.ids().isdisjoint(used if other.gathers else trained):
                    reason = f"it shares weights with the wrapped {type(other.module).__name__}"
                    raise UnsupportedError(reason)

    def _check_averaged(self, saved: request.Request, summaries: Sequence[Summary]) -> None:
        """Raises if the ranks' weights have diverged, since no wrapper averages them."""
        model = self._model
        name = saved.own_weights.trained
        if not (name and saved.has_gradients):
            return
        if not (model.reducer.must_be_called or model.communicates):
            raise ObstacleError(Reason.NEVER_AVERAGED)
        # As long as the weights are equal, the script may be averaging those gradients itself.
        if any(x.has_skipped_weights for x in summaries):
            raise ObstacleError(Reason.NO_LONGER_AVERAGED)
        if any(x.bypasses_ddp for x in summaries):
            raise ObstacleError(Reason.BYPASSES_DDP)
        if not saved.own_weights.obstacle:
            model.run.report(
                f"sends trainable weights such as {name} in each turn, which is slow, since they "
                "differ between the ranks; load and update them alike on all ranks"
            )

    def _check_state(self, saved: request.Request, is_second_attempt: bool) -> None:
        """Raises if the model reaches something that turns could not lend or undo."""
        model = self._model
        meets_other_groups = model.communicates and model.has_several_groups
        is_in_smaller_group = saved.runtime is not model.runtime
        if not (saved.hints.may_have_obstacle or meets_other_groups or is_in_smaller_group):
            return
        reason = saved.state.obstacle(
            saved.runtime.group if saved.hints.may_have_obstacle else None
        )
        if is_second_attempt:  # A group without a failed call has gone on.
            is_found = saved.runtime.group.on_any_rank(reason is not None)
        else:
            is_found = model.meetings.on_any_rank(Meeting.CALL, 0, reason is not None)
        if is_found:
            reason = reason or "on another rank, it reaches an object that no turn can put back"
            raise ObstacleError(Reason.UNSUPPORTED, reason)


def _heads_to_defer(model: WatchedModel, module: nn.Module) -> Sequence[nn.Linear]:
    heads = model.short_calls.limits(module, torch.is_grad_enabled()).heads_in(module)
    return heads or model.short_calls.limits(module, True).heads_in(module)


def begin_offered_call(model: WatchedModel) -> None:
    """Prepares for the meeting of a call that all ranks have accepted, or raises an obstacle."""
    try:
        model.begin_call()
    except Error as error:
        if error.code == "CONFIG" or model.adapter:
            raise
        model.meetings.why_no_offers = str(error)
        raise ObstacleError(Reason.NO_JOB, error) from None
    model.runtime.keep_new_weights()  # To copy them from rank 0 would need the other groups.


def ranks_of_calls(
    model: WatchedModel, module: nn.Module, summaries: Sequence[Summary], has_gradients: bool
) -> list[int]:
    """Returns on how many ranks each call is to run, and asks the daemon if there is a choice."""
    call = agreement.CommonCall(
        group_size=model.runtime.group.size,
        has_gradients=has_gradients,
        has_had_turns=module in model.changing,
        has_sharded_experts=model.gathers and bool(experts.layers_of(module)),
    )
    if ranks := agreement.ranks_without_daemon(summaries, call):
        return ranks
    planner = model.short_calls.planner()
    ranks = planner.plan(*agreement.first_question(summaries, call))
    question = agreement.second_question(summaries, call, ranks)
    return planner.plan(*question) if question else ranks
