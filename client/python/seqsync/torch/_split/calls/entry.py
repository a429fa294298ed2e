"""Decides at each call of a watched model whether it takes turns.

    model(batch)                    # in turns, if it trains
    with torch.no_grad(): ...       # whole, as in the plain run; so one rank may validate alone

Inside `calling_together`, as in a step of Trainer, calls without gradients take turns too.

If the model's own call cannot take turns, as when it gathers its loss over the ranks, it runs as
the script's code. The calls of its backbones, which have the stacks of layers, then take them.

Pickled models contain the names `enter_call`, `enter_forward`, `enter_generate` and `enter_ddp`.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn

from seqsync.errors import Error
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models import adapter, wrap
from seqsync.torch._models.module_tree import is_trainable
from seqsync.torch._models.turns import wrappers
from seqsync.torch._models.turns.adapter import process
from seqsync.torch._models.wrap import Args, Kwargs, Method, Wrapping
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running
from seqsync.torch._split import phases
from seqsync.torch._split.backward import reducers
from seqsync.torch._split.calls.beginning import (
    CHECKPOINTED,
    ObstacleError,
    TrainerStep,
    begin,
    is_lazy,
    meet_before_buffers,
)
from seqsync.torch._split.calls.watched import MARK, WatchedModel
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.short import head
from seqsync.torch._split.short.planner import TurnPlan
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._split.turns import holding, signals
from seqsync.torch._split.turns.failures import OtherBatchFailed
from seqsync.torch._split.turns.relay import NeedsAllBatches


class _Thread(threading.local):
    step: TrainerStep | None = None


_thread = _Thread()


@contextlib.contextmanager
def _inside(step: TrainerStep | None) -> Iterator[None]:
    outer = _thread.step
    _thread.step = step
    try:
        yield
    finally:
        _thread.step = outer


def calling_together(
    main: nn.Module | None, reads_only_loss: bool = False
) -> contextlib.AbstractContextManager[None]:
    """Surrounds a step, whose calls without gradients take turns too. Collective.

    Args:
        main: The trained model. None says that all ranks are certain to make the same calls.
        reads_only_loss: Whether the step is known to ignore the outputs at padded positions.
    """
    if main is None and _thread.step:
        return contextlib.nullcontext()
    model = None if main is None else vars(wrappers.unwrap(main)).get(MARK)
    if main is not None and not (model and model.is_on() and not is_lazy(main)):
        return contextlib.nullcontext()
    if model:
        with phases.new_call(model, Phase.AGREEING):
            model.begin_call()
    return _inside(TrainerStep(model, reads_only_loss))


def generate_in_turns(
    wrapped: nn.Module, whole: Method, split: Method, args: Args, kwargs: Kwargs
) -> object:
    """Runs `generate` for each rank of the group in turn, with a KV cache that they share."""
    module = wrappers.unwrap(wrapped)

    def method(*args: Any, **kwargs: Any) -> object:
        with operand_log.recording(None):  # it would grow with each token
            return split(*args, **kwargs)

    def enter(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        return (yield from _route(module, method, args, kwargs))

    if _is_decided(module):
        return whole(*args, **kwargs)
    step = _thread.step and _thread.step._replace(generates=True)
    with torch.no_grad(), _inside(step):
        return wrap.run(enter, module, whole, *args, **kwargs)


# The wrappers


def enter_generate(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `generate`, whose number of calls differs between the ranks."""
    with phases.new_call(vars(module).get(MARK), Phase.WHOLE):
        return (yield args, kwargs)


def enter_ddp(ddp: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward` of DDP, which runs once. The turns begin at the module inside it."""
    model: WatchedModel | None = vars(ddp).get(MARK)
    if model is None or process.loop_turn or compat.in_backward() or not torch.is_grad_enabled():
        return (yield args, kwargs)
    reducer = model.reducer
    if not (isinstance(reducer, reducers.DdpReducer) and model.is_on()) or reducer.why_unknown():
        return (yield args, kwargs)
    model.check_no_lost_batch()
    if phases.of_process(Phase.HOLDING):  # DDP's own collectives would come with its lock taken
        holding.release("another call")
    if _thread.step and _thread.step.main is model and reducer.broadcasts_buffers():
        meet_before_buffers(model)
    model.script_thread = threading.get_ident()
    with reducer.unarmed(), phases.new_call(model, Phase.IN_DDP):
        result = yield args, kwargs
    model.mark_graph(result)
    return result


def enter_call(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps the call of a module, with its hooks."""
    if _is_decided(module):
        _warn_if_recomputed(module)
        return (yield args, kwargs)
    method = yield from wrap.wrapped_method()
    return (yield from _route(module, method, args, kwargs))


def enter_forward(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward`, which a script may call directly."""
    if _is_decided(module) or phases.of_thread(Phase.AS_SCRIPT):
        return (yield args, kwargs)
    method = yield from wrap.wrapped_method()
    # The adapter comes later, and so its wrapper is outside this one.
    split = functools.partial(wrap.run, adapter.enter, module, method)
    return (yield from _route(module, split, args, kwargs))


@wrap.in_graphs(enter_call)
@wrap.in_graphs(enter_forward)
def _enter_in_graph(module: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> object:
    """Keeps a call inside a compiled graph, unless it might take turns."""
    if running.call is None and (torch.is_grad_enabled() or _thread.step is not None):
        return NotImplemented
    return method(*args, **kwargs)


def _is_decided(module: nn.Module) -> bool:
    """Returns whether the call is a part of another, or is none of the variable's business."""
    if process.loop_turn or process.is_verifying or running.call or compat.in_backward():
        return True
    return vars(module).get(MARK) is None or bool(phases.of_thread(Phase.WHOLE, *phases.BUSY))


def _warn_if_recomputed(module: nn.Module) -> None:
    """Warns if a backward pass calls the model with gradients.

    That may be the model's only training call, and no turn can begin there.
    """
    model: WatchedModel | None = vars(module).get(MARK)
    if model is None or model.module is not module:
        return
    if process.loop_turn or running.turn or running.call:
        return
    if compat.in_backward() and torch.is_grad_enabled() and model.is_on():
        model.warn_of_whole(
            f"{type(module).__name__} runs unsplit, since the backward pass calls it. Either a "
            f"loss caches its gradients, or {CHECKPOINTED}"
        )


def _route(called: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> Wrapping:
    """Runs an outermost call, in turns if it trains and otherwise whole."""
    model: WatchedModel = vars(called)[MARK]
    module = wrappers.unwrap(called)
    # A release in the midst of the call's own collectives would be too late.
    if phases.of_process(Phase.HOLDING, Phase.RETURNED) and model.gathers:
        holding.release("another call")
    with phases.new_call(model) as state:
        if not _may_take_turns(model, kwargs):
            return (yield from _run_whole(state, args, kwargs))

        outer = phases.of_thread(Phase.IN_DDP, Phase.AS_SCRIPT)
        is_wrapped = called is not module or (outer is not None and outer.model is model)
        kind, doubt = _doubt(model, module, is_wrapped, args, kwargs)
        if doubt and kind not in model.trained_anyway and not _thread.step:
            result = yield from _run_whole(state, args, kwargs)
            _watch_for_training(model, kind, doubt, result)
            return result
        awaits_backward = False
        try:
            result = yield from _run_together(state, called, method, args, kwargs)
            awaits_backward = torch.is_grad_enabled()
            return result
        finally:
            _end_postponement(state, awaits_backward)


def _end_postponement(state: CallState, awaits_backward: bool) -> None:
    """Runs the postponed signal handlers as a call returns, unless a backward pass is to come."""
    if awaits_backward:
        signals.await_backward()
    else:
        state.move_to(Phase.ENDED)
        signals.deliver()


def _run_together(
    state: CallState, called: nn.Module, method: Method, args: Args, kwargs: Kwargs
) -> Wrapping:
    """Meets the other ranks, and runs the call in the way on which they agree. Collective."""
    model: WatchedModel = vars(called)[MARK]
    module = wrappers.unwrap(called)
    try:
        call = begin(state, model, module, method, args, kwargs, _thread.step)
        if call is None:
            return (yield from _run_whole(state, args, kwargs))
        if isinstance(call, TurnPlan):
            _count(model, module, call)
            with head.deferring(call.heads):
                result = yield from _run_whole(state, args, kwargs)
            model.awaiting.add(result)
            return result
        call.is_of_wrapper = called is not module
        result = call.run()
    except NeedsAllBatches as found:
        obstacle = model.obstacles[module] = str(found)
    except ObstacleError as found:
        obstacle = str(found)
    except OtherBatchFailed as found:
        try:
            return (yield from _run_together(state, called, method, args, kwargs))
        except Error as error:
            if error.code != "WORKER_LOST":
                raise
            # The other rank has dropped its model, to begin again with smaller batches.
            raise torch.cuda.OutOfMemoryError(*found.args) from error
    else:
        _count(model, module, call.plan)
        return result
    return (yield from _run_as_script(state, model, module, obstacle, args, kwargs))


def _count(model: WatchedModel, module: nn.Module, plan: TurnPlan) -> None:
    assert model.adapter
    model.planned_calls += 1
    model.adapter.record.add_batches(len(plan.owners), len(plan.whole))
    model.run.note_split(type(module).__name__, model.runtime.group.size)


def _run_whole(state: CallState, args: Args, kwargs: Kwargs) -> Wrapping:
    state.move_to(Phase.WHOLE)
    return (yield args, kwargs)


def _run_as_script(
    state: CallState,
    model: WatchedModel,
    module: nn.Module,
    obstacle: str,
    args: Args,
    kwargs: Kwargs,
) -> Wrapping:
    """Runs a call that cannot take turns, and lets those of its backbones try."""
    count = model.planned_calls
    is_outermost = phases.of_thread(Phase.AS_SCRIPT) is None
    # A turn inside a module that gathers its weights would have to gather them again.
    state.move_to(Phase.WHOLE if compat.is_fsdp(module) else Phase.AS_SCRIPT)
    result = yield args, kwargs
    if is_outermost and model.planned_calls == count:
        model.warn_of_whole(f"{type(module).__name__} runs unsplit, since {obstacle}")
    return result


# Which calls train


def _may_take_turns(model: WatchedModel, kwargs: Kwargs) -> bool:
    """Returns False for a call that always runs whole, such as one that is being traced."""
    is_decoding = kwargs.get("past_key_values") is not None
    if not (torch.is_grad_enabled() or (_thread.step and not is_decoding)):
        return False
    if not model.is_on():
        return False
    if model.adapter and model.adapter.is_inside_unsplit:
        return False
    is_traced = torch.jit.is_tracing() or torch.compiler.is_compiling()  # type: ignore[attr-defined,no-untyped-call]
    return not (is_traced or compat.in_transform() or compat.in_forward_ad())


def _doubt(
    model: WatchedModel, module: nn.Module, is_wrapped: bool, args: Args, kwargs: Kwargs
) -> tuple[object, str | None]:
    """Returns the kind of a call, and why other ranks may not make it or no backward pass follow.

    Such a call runs whole, until one of its kind has been trained.
    """
    doubt: str | None
    if model.reducer.must_be_called and not is_wrapped:
        doubt = "it does not go through DDP or DeepSpeed's engine"
    elif is_trainable(module):
        doubt = None if any(x.training for x in module.modules()) else "it is in eval mode"
    elif any(x.requires_grad for x in tensors_of((args, kwargs)).values()):
        doubt = None
    elif beside := [x for x in Reach(module).modules if is_trainable(x)]:  # such as a LoRA
        is_training = any(x.training for x in (*beside, *module.modules()))
        doubt = None if is_training else "it is in eval mode"
    else:
        doubt = "it has no trainable weight"
    # A background thread may make such calls too, to evaluate while the main one trains.
    return (module, doubt, threading.current_thread() is threading.main_thread()), doubt


def _watch_for_training(model: WatchedModel, kind: object, doubt: str, result: object) -> None:
    """Has later calls of this `kind` take turns, once `result` gets a gradient."""

    def notice(_: object) -> None:
        if kind not in model.trained_anyway:
            model.trained_anyway.add(kind)
            model.warn_of_first_call(doubt)

    for x in tensors_of([result]).values():
        if x.grad_fn is not None:
            x.register_hook(torch.utils.hooks.unserializable_hook(notice))
