"""Has the ranks agree on a call: whether all make it, and the order of its turns."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.averaging import experts
from seqsync.torch._models.arguments import Inputs, as_arguments, by_name
from seqsync.torch._models.cost import Cost
from seqsync.torch._models.module_tree import has_stack
from seqsync.torch._models.sending.packing import Packed
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs, Method
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.backward import weight_hooks
from seqsync.torch._split.calls import fitting, large_arguments, rule
from seqsync.torch._split.calls.rule import TrainerStep
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.failures import Retry
from seqsync.torch._split.model.meetings import Meeting
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.short.limits import Fit
from seqsync.torch._split.short.planner import TurnPlan, cost_of_turn
from seqsync.torch._split.short.tokens import flags_of, samples_in, sizes_of
from seqsync.torch._split.state import frozen
from seqsync.torch._split.state.reach import shown
from seqsync.torch._split.turns import request
from seqsync.torch._split.turns.relay import CallInTurns
from seqsync.torch._split.waiting import holding, obstacles, signals
from seqsync.torch._split.waiting.obstacles import Inside, ObstacleError

_MOST_GROUPS = 64  # of a smaller size. Each is a job, and a cluster admits 400 for each user.


class _Summary(NamedTuple):
    """Holds the numbers that a rank tells the others of its call."""

    size: int  # of its arguments in bytes: 0 if it is not worth a turn, `-Inside` at an obstacle
    kind: int
    expects_wait: int
    needs_own_gradients: int
    has_skipped_weights: int  # whose gradients DDP does not average
    has_mixed_gradients: int
    fits_whole: int
    defers_logits: int
    may_fail: int
    least_ranks: int
    has_result: int
    was_too_large: int
    cost: Cost

    @classmethod
    def of(cls, row: Sequence[int]) -> _Summary:
        start_of_cost = len(row) - len(Cost())
        values: list[Any] = [*row[:start_of_cost], Cost(*row[start_of_cost:])]
        return cls(*values)


def begin(
    state: CallState,
    model: WatchedModel,
    module: nn.Module,
    method: Method,
    args: Args,
    kwargs: Kwargs,
    step: TrainerStep | None,
) -> CallInTurns | TurnPlan | None:
    """Agrees on the turns. Collective.

    Returns their plan if all calls are short, and None if they run whole for another reason.
    """
    has_gradients = torch.is_grad_enabled()
    obstacles.check_layers(module)
    if has_gradients and model.reducer.has_joined_ranks:
        model.warn_of_whole("a call runs unsplit, since some ranks wait in DDP's join")
        return None
    holding.release("another call")
    signals.deliver()  # those of an earlier call, which has had no backward pass
    model.line = source_line()
    if has_gradients:
        model.failures.check_no_lost_batch()
        model.weights.local_gradients.check()
    state.move_to(Phase.AGREEING)
    if state.offer:
        _begin_offered_call(model)
    else:
        model.begin_call()
        if not model.meetings.have_all_come():
            model.warn_of_whole(
                f"other ranks do not make the call at {model.line}, so it runs unsplit"
            )
            return None
    inputs = by_name(module.forward, args, kwargs)
    return _agree(state, model, module, _taking_inputs(method, len(args)), inputs, step)


def _begin_offered_call(model: WatchedModel) -> None:
    try:
        model.begin_call()
    except Error as error:
        if error.code == "CONFIG" or model.adapter:
            raise
        model.meetings.why_no_offers = str(error)
        raise ObstacleError(str(error), Inside.NOTHING) from None
    model.runtime.keep_new_weights()  # copying them from rank 0 would need the other groups


def _kind_of(*details: object) -> int:
    """Returns a checksum by which the ranks find out whether they make the same kind of call."""
    return zlib.crc32(repr(details).encode())


def _packed_arguments(model: WatchedModel, module: nn.Module, inputs: Inputs) -> Packed:
    """Packs the arguments. If this rank knows an obstacle, it tells the others and raises."""
    obstacle = model.failures.obstacles.expected(module)
    if reason := model.reducer.obstacle(bool(model.runtime.tile_tokens)):
        obstacle = ObstacleError(reason, Inside.NOTHING)
    if model.reducer.communicates and (reason := weight_hooks.obstacle_in_zero(module)):
        obstacle = ObstacleError(reason, Inside.NOTHING)
    if obstacle is None:
        try:
            return request.pack_arguments(inputs, streams.device_of(model.runtime.device))
        except UnsupportedError as error:
            obstacle = ObstacleError(str(error))
    model.meetings.meet(Meeting.CALL, 0, -obstacle.inside)
    raise ObstacleError(str(obstacle), obstacle.inside)


def _size_of_call(module: nn.Module, inputs: Inputs, arguments: Packed) -> int:
    """Returns the bytes of the arguments, or 0 if no turn is worthwhile, as for a small head."""
    if not (has_stack(module) or has_long_input(inputs)):
        return 0
    return len(arguments.data) + sum(x.nbytes for x in arguments.tensors)


def _taking_inputs(method: Method, positional: int) -> Callable[[Inputs], Any]:
    def call(inputs: Inputs) -> Any:
        args, kwargs = as_arguments(inputs, positional)
        return method(*args, **kwargs)

    return call


def _agree(
    state: CallState,
    model: WatchedModel,
    module: nn.Module,
    method: request.Method,
    inputs: Inputs,
    step: TrainerStep | None,
) -> CallInTurns | TurnPlan | None:
    """Tells the other ranks of this call, and plans the turns of all. It returns as `begin`."""
    runtime = model.runtime
    device = streams.device_of(runtime.device)
    has_gradients = torch.is_grad_enabled()
    arguments = _packed_arguments(model, module, inputs)
    size = _size_of_call(module, inputs, arguments)
    kept = [type(x).__name__ for x in request.kept_on_rank(arguments)]
    autocast = torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type)
    limits = None if step and step.generates else model.short_calls.limits(module, has_gradients)
    fit, cost = Fit(math.inf, False), Cost()
    kind = fitting.kind_of_call(model, module)
    if limits and not state.was_too_large:
        limits.select((kind, flags_of(inputs)))
        model.short_calls.input_sizes = sizes_of(inputs, len(arguments.data))
        fit, cost = _fit_and_cost(state, model, module, inputs, size, bool(step))

    rows = model.meetings.meet(
        Meeting.CALL,
        0,
        size,
        _kind_of(model.name_of(module), kept, autocast),
        *_needs_of_backward(state, model, module),
        has_gradients and not model.communicates and model.reducer.skips_weights(),
        model.weights.local_gradients.are_mixed,
        fit.fits_whole,
        fit.defers_logits,
        fit.may_fail,
        _least_ranks(state, model, fit),
        state.has_result,
        state.was_too_large,
        *cost,
    )
    signals.postpone()  # all ranks of the meeting are here at the same time
    if not state.offer and model.has_several_groups and not model.communicates:
        signals.await_average(model.reducer.will_average())
    summaries = list(map(_Summary.of, rows))
    if not _are_worth_turns(model, summaries):
        return None
    retry, model.failures.retry = model.failures.retry, None
    plan = retry.plan if retry else _plan(model, module, summaries)
    for smaller in model.smaller_groups.values():
        smaller.prepare()
    if not plan.owners:
        runtime.jobs.commit()  # the step of a call without a backward pass would time out
        return plan

    saved = _saved_call(state, model, module, method, inputs, arguments, len(plan.sizes))
    _check_weights(model, saved, any(x.has_skipped_weights for x in summaries))
    if not retry:  # The other groups have made this check with the first attempt, and have gone on.
        _check_threads(model, saved, is_second_attempt=any(x.has_result for x in summaries))
    saved.needs_padding = not (step and step.reads_only_loss)
    saved.limits = None if rule.thread.vae_call else limits
    saved.kind = kind
    saved.position = fitting.position_of_call(model)
    return _in_turns(state, model, saved, plan, summaries, retry)


def _fit_and_cost(
    state: CallState,
    model: WatchedModel,
    module: nn.Module,
    inputs: Inputs,
    size: int,
    is_in_trainer: bool,
) -> tuple[Fit, Cost]:
    """Decides where this rank's call fits. Without a cost, it gets no turn for balance."""
    samples = samples_in(inputs)
    fit = fitting.fit(model, module, model.short_calls.input_sizes, samples, is_in_trainer)
    if torch.is_grad_enabled() and not fitting.always_takes_turn(model):
        if reason := large_arguments.why_whole(model, module, inputs):
            state.why_no_saving = None if fit.fits_whole else reason
            return fit._replace(fits_whole=True), Cost()
    limits = model.short_calls.limits(module, torch.is_grad_enabled())
    return fit, cost_of_turn(limits.transformer, limits.token_share * fit.tokens, samples, size)


def _saved_call(
    state: CallState,
    model: WatchedModel,
    module: nn.Module,
    method: request.Method,
    inputs: Inputs,
    arguments: Packed,
    size: int,
) -> request.Request:
    """Saves this rank's call for turns on a group of `size` ranks. Collective."""
    runtime = model.runtime_for(size)
    state.rewind = model.failures.rewinder() if model.failures.can_restart() else None
    earlier = model.changing.get(module), model.large_caches[module, size]
    fsdp1_call = model.reducer.fsdp1_call()
    hooks = weight_hooks.on_gradients(module) if model.reducer.communicates else []
    return request.Request(
        runtime, module, method, inputs, arguments, *earlier, state.offer, fsdp1_call, hooks
    )


def _least_ranks(state: CallState, model: WatchedModel, fit: Fit) -> int:
    """Returns the smallest group that this rank allows for the turns."""
    largest = model.runtime.group.size
    if not model.run.is_auto or state.offer or largest == 2 or model.runtime.has_new_weights():
        return largest
    with_few_jobs = math.ceil(model.runtime.everyone.size / _MOST_GROUPS)
    return min(max(fit.least_ranks or largest, model.least_group_size, with_few_jobs), largest)


def _needs_of_backward(
    state: CallState, model: WatchedModel, module: nn.Module
) -> tuple[bool, bool]:
    """Returns whether the call needs a replay, and whether this rank needs its own gradients."""
    if not torch.is_grad_enabled():
        return False, False
    needs_own = model.weights.needs_own_gradients()
    if not state.offer:
        # The backward pass of a whole call may need all ranks, and gives no notice in time.
        is_awaited = any(x.short_calls.awaiting and x.communicates for x in watched.models())
        return model.replays.expects_wait() or is_awaited, needs_own
    # No rank may wait for a backward pass that need not come. Nor need an average follow it.
    is_averaged = model.communicates or (module in model.layers and not model.is_found)
    return True, needs_own or not is_averaged


def _check_weights(model: WatchedModel, saved: request.Request, are_some_skipped: bool) -> None:
    """Raises unless turns can use the weights of the call. Collective."""
    vae_call = rule.thread.vae_call
    if vae_call and vae_call.is_grad_enabled and (saved.differentiable or saved.trainable()):
        raise UnsupportedError(rule.TRAINS_BESIDE_VAE)
    if model.is_found:
        used = set(map(id, saved.weights()))
        trained = set(map(id, saved.trainable())) if saved.has_gradients else set()
        for other in (x for x in watched.models() if not x.is_found):
            if not other.weights.ids().isdisjoint(used if other.gathers else trained):
                reason = f"it shares weights with the wrapped {type(other.module).__name__}"
                raise UnsupportedError(reason)
    if saved.has_gradients and not (model.reducer.must_be_called or model.communicates):
        if frozen.differ(model.runtime, saved.trainable(), exactly=model.is_found):
            raise ObstacleError(obstacles.NEVER_AVERAGED, Inside.NOTHING)
    # As long as the weights are equal, the script may be averaging those gradients itself.
    if are_some_skipped and frozen.differ(model.runtime, saved.trainable(), exactly=True):
        raise ObstacleError(obstacles.NO_LONGER_AVERAGED, Inside.NOTHING)


def _check_threads(model: WatchedModel, saved: request.Request, is_second_attempt: bool) -> None:
    """Raises if another thread would find other ranks' entries in a container. Collective."""
    meets_other_groups = model.communicates and model.has_several_groups
    if saved.shares_containers or meets_other_groups or saved.runtime is not model.runtime:
        path = saved.state.large.conflict()
        if is_second_attempt:  # A group without a failed call has gone on.
            answers = saved.runtime.group.numbers(path is not None)
        else:
            answers = model.meetings.meet(Meeting.CALL, 0, path is not None)
        if any(flag for flag, *_ in answers):
            name = shown(path) if path else "a container on another rank"
            raise ObstacleError(f"both the model and another thread use {name}")


def _in_turns(
    state: CallState,
    model: WatchedModel,
    saved: request.Request,
    plan: TurnPlan,
    summaries: Sequence[_Summary],
    retry: Retry | None,
) -> CallInTurns:
    """Chooses between a relay and a replay, and returns the call that is ready to run."""
    saved.runs_whole = saved.runtime.group.rank in plan.whole
    for p in saved.trainable():
        model.weights.add(p)
    is_relayed = saved.has_gradients and not retry and not any(x.expects_wait for x in summaries)
    state.move_to(Phase.RELAY if is_relayed else Phase.REPLAY)
    sums_on_owner = any(x.needs_own_gradients or x.has_skipped_weights for x in summaries)
    number = retry.number if retry else model.meetings.next_number()
    return CallInTurns(state, model, saved, plan, number, sums_on_owner)


def _are_worth_turns(model: WatchedModel, summaries: Sequence[_Summary]) -> bool:
    """Returns whether any rank's call is large enough, or raises if none can take a turn."""
    if (least := min(x.size for x in summaries)) < 0:
        raise ObstacleError("the call of another rank cannot take turns", Inside(-least))
    if torch.is_grad_enabled() and len({x.has_mixed_gradients for x in summaries}) > 1:
        raise UnsupportedError(
            f"before the call at {model.line}, only some ranks have cleared gradients that had no "
            "average yet, and so were mixed with those of other ranks' batches; clear them on all"
        )
    if not any(x.size for x in summaries):
        return False
    if len({x.kind for x in summaries}) > 1:
        raise ObstacleError(
            "the ranks call different modules, or differ in autocast or in an argument that cannot "
            "be copied between ranks"
        )
    return True


def _ranks_of_calls(
    model: WatchedModel, module: nn.Module, summaries: Sequence[_Summary]
) -> list[int]:
    """Asks the daemon on how many ranks each call is to run."""
    largest = model.runtime.group.size
    # After one call has run out of memory, the predictions for the others are not trusted.
    if any(x.has_result or x.was_too_large for x in summaries):
        return [0 if x.has_result else largest for x in summaries]
    costs = [x.cost for x in summaries]
    fits_whole = [bool(x.fits_whole) for x in summaries]
    if all(fits_whole) and not _may_gain_from_balance(costs):
        return [1] * len(costs)
    planner = model.short_calls.planner()
    # Experts would count the tokens of a rank that only goes along.
    if model.gathers and experts.layers_of(module):
        return planner.plan([Cost()] * len(costs), [all(fits_whole)] * len(costs))
    least = max(x.least_ranks for x in summaries)
    ranks = planner.plan(costs, fits_whole, least if least < largest else 0)
    if max(ranks) == 1 or min(ranks) == largest:
        return ranks
    if module not in model.changing:  # Its first turns may show an obstacle, so all get one.
        return planner.plan(costs, [False] * len(costs))
    if any(x.may_fail for x in summaries):  # Beside turns, a whole call gets no second attempt.
        return planner.plan(costs, [bool(x.fits_whole and not x.may_fail) for x in summaries])
    return ranks


def _may_gain_from_balance(costs: Sequence[Cost]) -> bool:
    """Calls without gradients gain too little."""
    return torch.is_grad_enabled() and any(x.flops for x in costs)


def _plan(model: WatchedModel, module: nn.Module, summaries: Sequence[_Summary]) -> TurnPlan:
    """Orders the calls of this rank's group."""
    of_all = _ranks_of_calls(model, module, summaries)
    size = max(of_all) if max(of_all) > 1 else model.runtime.group.size
    ranks = model.meetings.own_group(of_all, size)
    in_group = model.meetings.own_group(summaries, size)
    # The longest comes first: it runs while there are no gradients yet, and is never replayed.
    lengths = [(x.cost.flops, x.size) for x in in_group]
    order = sorted(range(size), key=lengths.__getitem__, reverse=True)
    owners = [rank for rank in order if ranks[rank] > 1]
    whole = [rank for rank in order if ranks[rank] == 1]
    rank = model.runtime.group.rank % size
    heads: Sequence[nn.Linear] = ()
    # A rank that has had its turn may have to go along, with the shortest call.
    if whole and in_group[rank if rank in whole else whole[-1]].defers_logits:
        heads = model.short_calls.limits(module, torch.is_grad_enabled()).heads_in(module)
        heads = heads or model.short_calls.limits(module, True).heads_in(module)
    return TurnPlan(owners, whole, heads, lengths, any(x.may_fail for x in summaries))
