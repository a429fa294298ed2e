"""Has the ranks agree on a call: whether all make it, and the order of its turns."""

from __future__ import annotations

import contextlib
import math
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._core.averaging import experts
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs, as_arguments, by_name
from seqsync.torch._models.cost import Cost
from seqsync.torch._models.module_tree import has_stack
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs, Method
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split import phases
from seqsync.torch._split.calls.watched import Meeting, WatchedModel
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.short.limits import Fit, Limits
from seqsync.torch._split.short.planner import TurnPlan, cost_of_turn
from seqsync.torch._split.short.tokens import Sizes, sizes_of
from seqsync.torch._split.turns import holding, request, signals
from seqsync.torch._split.turns.failures import Retry
from seqsync.torch._split.turns.relay import CallInTurns

CHECKPOINTED = "it is checkpointed as a whole; checkpoint its layers"


class TrainerStep(NamedTuple):
    """Describes a part of a trainer in which all ranks are expected to make the same calls."""

    main: WatchedModel | None  # the ranks meet there to find out whether they do
    reads_only_loss: bool
    generates: bool = False  # its calls grow beyond their inputs, so each gets a turn


class _Offer(NamedTuple):
    """Holds the numbers that a rank tells the others of its call."""

    size: int  # of its arguments in bytes: 0 if it is not worth a turn, -1 if they cannot be sent
    kind: int
    expects_wait: int
    needs_own_gradients: int
    has_mixed_gradients: int
    fits_whole: int
    defers_logits: int
    cost: Cost

    @classmethod
    def of(cls, row: Sequence[int]) -> _Offer:
        size, kind, waits, needs_own, is_mixed, fits_whole, defers, *cost = row
        return cls(size, kind, waits, needs_own, is_mixed, fits_whole, defers, Cost(*cost))


class ObstacleError(Exception):
    """Says that the call cannot take turns. All ranks raise it."""


class _AloneError(Exception):
    """Says that other ranks do not make the call."""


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
    if obstacle := _obstacle(model, module):
        raise ObstacleError(obstacle)
    if model.reducer.has_joined_ranks:
        model.warn_of_whole("some ranks have run out of batches, and wait in DDP's join")
        return None
    holding.release("another call")
    signals.deliver()  # those of an earlier call, which has had no backward pass
    model.check_no_lost_batch()
    model.line = source_line()
    model.local_gradients.check()
    state.move_to(Phase.AGREEING)
    inputs = by_name(module.forward, args, kwargs)
    main = step and step.main
    try:
        if main and main is not model:  # to start it, all ranks must come
            rows = _meet(main, Meeting.OPTIONAL_CALL, 0, _kind_of(module, "beside"))
            if len({kind for _, kind, *_ in rows}) > 1:
                raise _AloneError
        model.begin_call()
        return _agree(state, model, module, _taking_inputs(method, len(args)), inputs, step)
    except _AloneError:
        model.warn_of_whole(f"other ranks do not make the call at {model.line}")
        return None


def meet_before_buffers(model: WatchedModel) -> None:
    """Meets the other ranks before DDP broadcasts its buffers. Collective.

    A rank that makes a further call would take seconds to notice that this one is in a broadcast.
    """
    holding.release("another call")
    with phases.new_call(model, Phase.AGREEING), contextlib.suppress(_AloneError):
        _meet(model, Meeting.BUFFERS)


def _obstacle(model: WatchedModel, module: nn.Module) -> str | None:
    """Returns why the call cannot take turns, if all ranks know that without a meeting."""
    if _is_redirected(module):
        return "its step calls no module with a stack of layers"
    if compat.in_checkpoint():
        return CHECKPOINTED
    if any(isinstance(x, nn.SyncBatchNorm) and x.training for x in module.modules()):
        return "its SyncBatchNorm needs the batches of all ranks at once"
    if is_lazy(module):
        return "a lazy layer has not had its first call"
    return model.obstacles.get(module) or model.reducer.why_unknown()


def _is_redirected(module: nn.Module) -> bool:
    """Returns whether a trainer has put its step in the place of `forward`, to send it through DDP.

    Lightning, TRL and several other trainers each have their own copy of the class that does this,
    so only its name can identify it. Neither mistake changes a result. A call that is wrongly
    taken for a step runs as the script's code. A step that is missed runs in turns like any
    `forward`: holding.py then catches its collectives and logs, and operands.py its hidden state.
    """
    return "_ForwardRedirection" in str(getattr(vars(module).get("forward"), "__qualname__", ""))


def is_lazy(module: nn.Module) -> bool:
    """Returns whether `module` has a lazy layer, whose first call creates its weights."""
    return any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))


def _kind_of(module: nn.Module, *details: object) -> int:
    """Returns a checksum by which the ranks find out whether they make the same kind of call."""
    return zlib.crc32(repr((type(module).__name__, *details)).encode())


def _meet(model: WatchedModel, reason: Meeting, *values: int) -> list[list[int]]:
    """Returns the `values` of all ranks, or raises if the others do not make the call."""
    while model.have_all_come():
        if rows := model.meet(reason, 0, *values):
            return rows
        if reason is Meeting.OPTIONAL_CALL:
            break
    raise _AloneError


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
    reason = Meeting.CALL if has_gradients else Meeting.OPTIONAL_CALL
    try:
        arguments = request.pack_arguments(inputs, device)
    except UnsupportedError as error:
        _meet(model, reason, -1)
        raise ObstacleError(str(error)) from None
    size = len(arguments.data) + sum(x.nbytes for x in arguments.tensors)
    if not (has_stack(module) or has_long_input(inputs)):  # such as a small head
        size = 0
    kept = [type(x).__name__ for x in request.kept_on_rank(arguments)]
    autocast = torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type)
    limits = None if step and step.generates else model.limits(module, has_gradients)
    position = len(model.awaiting) + _awaiting_turns(model)
    samples = _samples(inputs)
    fit = _fit(model, module, limits, sizes_of(inputs, len(arguments.data)), samples, position)
    cost = cost_of_turn(limits.transformer, fit.tokens, samples, size) if limits else Cost()

    rows = _meet(
        model,
        reason,
        size,
        _kind_of(module, kept, autocast),
        has_gradients and model.expects_wait(),
        model.needs_own_gradients(),
        model.local_gradients.are_mixed,
        fit.fits_whole,
        fit.defers_logits,
        *cost,
    )
    signals.postpone()  # all ranks of the meeting are here at the same time
    if has_gradients and model.has_several_groups and not model.communicates:
        signals.await_average(model.reducer.will_average())
    offers = list(map(_Offer.of, rows))
    if not _are_worth_turns(model, offers):
        return None
    retry, model.retry = model.retry, None
    plan = retry.plan if retry else _plan(model, module, offers)
    if not plan.owners:
        runtime.jobs.commit()  # the step of a call without a backward pass would time out
        return plan

    changing = model.changing.get(module)
    is_averaged = model.reducer.must_be_called
    saved = request.Request(runtime, module, method, inputs, arguments, changing, is_averaged)
    saved.needs_padding = not (step and step.reads_only_loss)
    saved.limits = limits
    saved.position = position
    return _in_turns(state, model, saved, plan, offers, retry)


def _in_turns(
    state: CallState,
    model: WatchedModel,
    saved: request.Request,
    plan: TurnPlan,
    offers: Sequence[_Offer],
    retry: Retry | None,
) -> CallInTurns:
    """Chooses between a relay and a replay, and returns the call that is ready to run."""
    saved.runs_whole = model.runtime.group.rank in plan.whole
    for p in saved.trainable():
        model.add_weight(p)
    is_relayed = saved.has_gradients and not retry and not any(x.expects_wait for x in offers)
    state.move_to(Phase.RELAY if is_relayed else Phase.REPLAY)
    sums_on_owner = any(x.needs_own_gradients for x in offers)
    number = retry.number if retry else model.next_number()
    return CallInTurns(state, model, saved, plan, number, sums_on_owner)


def _are_worth_turns(model: WatchedModel, offers: Sequence[_Offer]) -> bool:
    """Returns whether any rank's call is large enough, or raises if none can take a turn."""
    if min(x.size for x in offers) < 0:
        raise ObstacleError("an argument of another rank cannot be copied between ranks")
    if torch.is_grad_enabled() and len({x.has_mixed_gradients for x in offers}) > 1:
        raise UnsupportedError(
            f"before the call at {model.line}, only some ranks have cleared gradients that had no "
            "average yet, and so were mixed with those of other ranks' batches; clear them on all"
        )
    if not any(x.size for x in offers):
        return False
    if len({x.kind for x in offers}) > 1:
        raise ObstacleError("the ranks call different modules, or differ in autocast")
    return True


# Which calls get a turn


def _awaiting_turns(model: WatchedModel) -> int:
    """Returns the number of the model's calls in turns that await a backward pass."""
    return sum(call.model is model for call in phases.of_process(*phases.AWAITING_BACKWARD))


def _fit(
    model: WatchedModel,
    module: nn.Module,
    limits: Limits | None,
    sizes: Sizes,
    samples: int,
    position: int,
) -> Fit:
    """Predicts the tokens of this rank's call, and decides whether it may run whole."""
    assert model.adapter
    if limits is None or model.adapter.awaits_verification:
        return Fit(math.inf, False)
    tokens = limits.predict(sizes)
    # FSDP2 and ZeRO cannot begin the passes of an earlier call in the midst of a plain one.
    if model.communicates and torch.is_grad_enabled() and _awaiting_turns(model):
        return Fit(tokens, False)
    if model.has_several_groups and model.runtime.has_new_weights():
        return Fit(tokens, False)
    if (threshold := model.run.threshold()) is not None:
        return Fit(tokens, tokens <= threshold)
    # ZeRO puts hooks on the logits that need their whole gradient.
    can_defer = not model.adapter.is_in_zero and bool(limits.heads_in(module))
    return limits.fit(sizes, samples, position, can_defer)


def _samples(inputs: Inputs) -> int:
    """Returns the fewest samples that the shapes allow, with which attention has the most work."""
    return min((len(x) for x in tensors_of(inputs).values() if x.ndim > 1), default=1) or 1


def _plan(model: WatchedModel, module: nn.Module, offers: Sequence[_Offer]) -> TurnPlan:
    """Asks the daemon which calls get a turn, and orders those of this rank's group."""
    costs = [x.cost for x in offers]
    fits_whole = [bool(x.fits_whole) for x in offers]
    # A module's first turns may show an obstacle. Experts would count the tokens of a rank that
    # only goes along. So either all these calls get a turn, or none.
    if module not in model.changing or (model.gathers and experts.layers_of(module)):
        fits_whole = [all(fits_whole)] * len(offers)
        costs = [Cost()] * len(offers) if all(fits_whole) else costs
    have_turn = model.own_group(model.planner().plan(costs, fits_whole))
    in_group = model.own_group(offers)
    # The longest comes first: it runs while there are no gradients yet, and is never replayed.
    lengths = [(x.cost.flops, x.size) for x in in_group]
    order = sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True)
    owners = [rank for rank in order if have_turn[rank]]
    whole = [rank for rank in order if not have_turn[rank]]
    rank = model.runtime.group.rank
    # A rank that has had its turn may have to go along, with the shortest call.
    if whole and in_group[rank if rank in whole else whole[-1]].defers_logits:
        heads = model.limits(module, torch.is_grad_enabled()).heads_in(module)
        return TurnPlan(owners, whole, heads, lengths)
    return TurnPlan(owners, whole, (), lengths)
