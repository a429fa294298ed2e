"""Has the ranks agree on a call: whether all make it, and the order of its turns."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync._patches import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._internals import compat
from seqsync.torch._models.arguments import Inputs, as_arguments, by_name
from seqsync.torch._models.module_tree import has_stack
from seqsync.torch._models.turns.in_call import holding, request
from seqsync.torch._models.turns.in_call.relay import CallInTurns
from seqsync.torch._models.turns.in_call.watched import Meeting, WatchedModel
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs, Method
from seqsync.torch._sharded.call import source_line

CHECKPOINTED = "it is checkpointed as a whole; checkpoint its layers"


class TrainerStep(NamedTuple):
    """A trainer's code in which all ranks are expected to make the same calls."""

    main: WatchedModel | None  # the ranks meet there to find out whether they do
    reads_only_loss: bool


class ObstacleError(Exception):
    """The call cannot take turns, on any rank."""


class _AloneError(Exception):
    """Other ranks do not make the call."""


def begin(
    model: WatchedModel,
    module: nn.Module,
    method: Method,
    args: Args,
    kwargs: Kwargs,
    step: TrainerStep | None,
) -> CallInTurns | None:
    """Agrees on the turns. Returns None if the call is to run whole. Collective."""
    if obstacle := _obstacle(model, module):
        raise ObstacleError(obstacle)
    if model.reducer.has_joined_ranks:
        model.warn_of_whole("some ranks have run out of batches, and wait in DDP's join")
        return None
    holding.release("another call")
    model.line = source_line()
    model.local_gradients.check()
    with patched(holding.calls, "is_busy", True):
        inputs = by_name(module.forward, args, kwargs)
        main = step and step.main
        try:
            if main and main is not model:  # to start it, all ranks must come
                rows = _meet(main, Meeting.OPTIONAL_CALL, 0, _kind_of(module, "beside"))
                if len({kind for _, kind, *_ in rows}) > 1:
                    raise _AloneError
            model.begin_call()
            return _agree(model, module, _taking_inputs(method, len(args)), inputs, step)
        except _AloneError:
            model.warn_of_whole(f"other ranks do not make the call at {model.line}")
            return None


def meet_before_buffers(model: WatchedModel) -> None:
    """A rank at a further call would take seconds to notice that this one waits in a broadcast."""
    holding.release("another call")
    with patched(holding.calls, "is_busy", True), contextlib.suppress(_AloneError):
        _meet(model, Meeting.BUFFERS)


def _obstacle(model: WatchedModel, module: nn.Module) -> str | None:
    """Returns a reason that is known in advance, and equal on all ranks."""
    # Lightning and TRL send a method of the trainer through DDP, in the place of `forward`.
    if "_ForwardRedirection" in str(getattr(vars(module).get("forward"), "__qualname__", "")):
        return "its step calls no module with a stack of layers"
    if compat.in_checkpoint():
        return CHECKPOINTED
    if any(isinstance(x, nn.SyncBatchNorm) and x.training for x in module.modules()):
        return "its SyncBatchNorm needs the batches of all ranks at once"
    if is_lazy(module):
        return "a lazy layer has not had its first call"
    return model.obstacles.get(module) or model.reducer.why_unknown()


def is_lazy(module: nn.Module) -> bool:
    return any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))


def _kind_of(module: nn.Module, *details: object) -> int:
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
    model: WatchedModel,
    module: nn.Module,
    method: request.Method,
    inputs: Inputs,
    step: TrainerStep | None,
) -> CallInTurns | None:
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
    kind = _kind_of(module, kept, autocast)
    expects_wait = has_gradients and model.expects_wait()
    gradients = model.needs_own_gradients(), model.local_gradients.are_mixed
    rows = _meet(model, reason, size, kind, expects_wait, *gradients)
    sizes, kinds, waits, need_own, are_mixed = zip(*rows, strict=True)
    if min(sizes) < 0:
        raise ObstacleError("an argument of another rank cannot be copied between ranks")
    if has_gradients and len(set(are_mixed)) > 1:
        raise UnsupportedError(
            f"before the call at {model.line}, only some ranks have cleared gradients that had no "
            "average yet, and so were mixed with those of other ranks' batches; clear them on all"
        )
    if not any(sizes):
        return None
    if len(set(kinds)) > 1:
        raise ObstacleError("the ranks call different modules, or differ in autocast")

    # The longest comes first: it runs while there are no gradients yet, and is never replayed.
    in_group = [row[0] for row in model.own_group(rows)]
    owners = sorted(range(len(in_group)), key=lambda rank: -in_group[rank])
    changing = model.changing.get(module)
    is_averaged = model.reducer.must_be_called
    saved = request.Request(runtime, module, method, inputs, arguments, changing, is_averaged)
    saved.needs_padding = not (step and step.reads_only_loss)
    for p in saved.trainable():
        model.add_weight(p)
    return CallInTurns(model, saved, owners, model.next_number(), not any(waits), any(need_own))
