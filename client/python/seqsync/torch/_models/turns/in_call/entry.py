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
import gc
import inspect
import threading
import zlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from seqsync._patches import patched
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._core import streams
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models import adapter, wrap
from seqsync.torch._models.arguments import Inputs, as_arguments, by_name
from seqsync.torch._models.module_tree import has_stack, is_stack, is_trainable
from seqsync.torch._models.turns import wrappers
from seqsync.torch._models.turns.adapter import can_be_called, process
from seqsync.torch._models.turns.in_call import holding, reducers, request, script_backward
from seqsync.torch._models.turns.in_call.reach import Reach
from seqsync.torch._models.turns.in_call.relay import CallInTurns, NeedsAllBatches
from seqsync.torch._models.turns.in_call.watched import Meeting, VariableState, WatchedModel
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs, Method, Wrapping
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running, source_line

_MARK = "_seqsync_watched"
_CHECKPOINTED = "it is checkpointed as a whole; checkpoint its layers"


class Step(NamedTuple):
    """A trainer's code in which all ranks are expected to make the same calls."""

    main: WatchedModel | None  # the ranks meet there to find out whether they do
    reads_only_loss: bool


class _Thread(threading.local):
    is_whole = False  # it is inside a call that runs whole, with all its modules
    wrapped: WatchedModel | None = None  # whose wrapper it is in
    obstacle: str | None = None  # of the call that it is in
    step: Step | None = None


_thread = _Thread()


class _ObstacleError(Exception):
    """The call cannot take turns, on any rank."""


class _AloneError(Exception):
    """Other ranks do not make the call."""


def watch(wrapped: nn.Module, run: VariableState, optimizer: Any = None) -> None:
    """Has the training calls of a model take turns from now on. It does not communicate.

    Args:
        wrapped: The model, in its wrappers.
        run: The state of the variable.
        optimizer: That of ColossalAI, whose wrapper does not know it.
    """
    *outer, module = wrappers.layers_of(wrapped)
    if not can_be_called(module):
        return
    model = vars(module).get(_MARK)
    if model is None or model.module is not module:
        model = WatchedModel(module, run)
    script_backward.install()
    _add_entry(module, model)
    wrap.wrap(module, enter_forward)
    for backbone in _backbones(module):
        inner = vars(backbone).get(_MARK)
        if inner is None or not inner.reducer.must_be_called:  # or it has a wrapper of its own
            _add_entry(backbone, model)
    for layer in outer:
        if vars(layer).get(_MARK) is not model:
            _watch_wrapper(layer, model)
    if optimizer is not None:
        model.reducer = reducers.ColossalReducer(optimizer)


def watch_if_new(module: nn.Module, run: VariableState) -> None:
    """For a model that a trainer has, and that may be in no wrapper."""
    if _is_new(wrappers.unwrap(module)):
        watch(module, run)


def _is_new(module: nn.Module) -> bool:
    """A loss may be a module that holds the trained model, and a teacher may be a copy of that."""
    return has_stack(module) and not any(vars(x).get(_MARK) for x in module.modules())


def watch_sharded(module: nn.Module, run: VariableState) -> None:
    """For each module that FSDP2 gets. The outermost comes last, and takes over from the others."""
    if has_stack(module):
        watch(module, run)


def _watch_wrapper(layer: nn.Module, model: WatchedModel) -> None:
    if isinstance(layer, DistributedDataParallel):
        model.reducer = reducers.DdpReducer(layer)
        vars(layer)[_MARK] = model
        wrap.wrap(layer, enter_ddp)
    elif wrappers.is_engine(layer):  # its own `forward` prepares ZeRO for each pass
        if layer.basic_optimizer is not None:  # a teacher's has none
            model.reducer = reducers.DeepSpeedReducer(layer)
        _add_entry(layer, model)
        wrap.wrap(layer, enter_forward)


def _add_entry(module: nn.Module, model: WatchedModel) -> None:
    vars(module)[_MARK] = model
    wrap.wrap(module, enter_call, compat.CALL_METHOD)
    if inspect.isfunction(getattr(type(module), "generate", None)):
        wrap.wrap(module, enter_generate, "generate")


def _backbones(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the modules in `module` that have a stack of layers, other than those layers."""
    for child in module.children():
        if has_stack(child) and not isinstance(child, torch.jit.ScriptModule):
            if type(child).forward is not nn.Module.forward and not compat.compiled_original(child):
                yield child
            if not is_stack(child):
                yield from _backbones(child)


def calling_together(
    main: nn.Module | None, reads_only_loss: bool = False
) -> contextlib.AbstractContextManager[None]:
    """Surrounds a step, whose calls without gradients take turns too. Collective.

    Args:
        main: The trained model. None says that all ranks are certain to make the same calls.
        reads_only_loss: Whether the step is known to ignore the outputs at padded positions.
    """
    model = None if main is None else vars(wrappers.unwrap(main)).get(_MARK)
    if main is not None and not (model and model.is_on() and not _is_lazy(main)):
        return contextlib.nullcontext()
    if model:
        with patched(holding.calls, "is_busy", True):
            model.begin_call()
    return patched(_thread, "step", Step(model, reads_only_loss))


@contextlib.contextmanager
def finding_models(run: VariableState) -> Iterator[None]:
    """Watches each further model that is called inside the block, from its next call on.

    A global hook would rule out the shortcuts of a split call, so each candidate gets its own.
    """

    def notice(module: nn.Module, args: Args, kwargs: Kwargs) -> None:
        if process.turn or _thread.is_whole or not _is_new(module):
            return
        watch(module, run)
        if has_long_input(by_name(module.forward, args, kwargs)):
            _warn_of_first_call(vars(module)[_MARK], "it is no attribute of the trainer")
        for each in module.modules():
            if handle := handles.get(each):
                handle.remove()

    modules = [x for x in gc.get_objects() if issubclass(type(x), nn.Module)]
    known = {id(x) for module in modules if vars(module).get(_MARK) for x in module.modules()}
    handles = {
        x: x.register_forward_pre_hook(notice, with_kwargs=True)
        for x in modules
        if id(x) not in known and hasattr(x, "training") and _is_unwrapped_model(x)
    }
    del modules
    try:
        yield
    finally:
        for handle in handles.values():
            handle.remove()


def _is_unwrapped_model(module: nn.Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule) or wrappers.unwrap(module) is not module:
        return False
    return type(module).forward is not nn.Module.forward and _is_new(module)


def generate_in_turns(
    wrapped: nn.Module, whole: Method, split: Method, args: Args, kwargs: Kwargs
) -> object:
    """Runs `generate` for each rank of the group in turn, with a KV cache that they share."""
    module = wrappers.unwrap(wrapped)

    def method(*args: Any, **kwargs: Any) -> object:
        with patched(operand_log.active, "log", None):  # it would grow with each token
            return split(*args, **kwargs)

    def enter(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
        return (yield from _route(module, method, args, kwargs))

    if _is_decided(module):
        return whole(*args, **kwargs)
    with torch.no_grad():
        return wrap.run(enter, module, whole, *args, **kwargs)


# The wrappers


def enter_generate(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `generate`, whose number of calls differs between the ranks."""
    return (yield from _run_whole(args, kwargs))


def enter_ddp(ddp: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward` of DDP, which runs once. The turns begin at the module inside it."""
    model: WatchedModel | None = vars(ddp).get(_MARK)
    has_loop = process.turn and not holding.calls.is_busy
    if model is None or has_loop or compat.in_backward() or not torch.is_grad_enabled():
        return (yield args, kwargs)
    reducer = model.reducer
    if not (isinstance(reducer, reducers.DdpReducer) and model.is_on()) or reducer.why_unknown():
        return (yield args, kwargs)
    if holding.calls.held:  # DDP's own collectives would come with its lock taken
        holding.release("another call")
    with reducer.unarmed(), patched(_thread, "wrapped", model):
        return (yield args, kwargs)


def enter_call(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps the call of a module, with its hooks."""
    if _is_decided(module):
        _warn_if_recomputed(module)
        return (yield args, kwargs)
    method = yield from wrap.wrapped_method()
    return (yield from _route(module, method, args, kwargs))


def enter_forward(module: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    """Wraps `forward`, which a script may call directly."""
    if _is_decided(module) or _thread.obstacle:
        return (yield args, kwargs)
    method = yield from wrap.wrapped_method()
    # The adapter comes later, and so its wrapper is outside this one.
    split = functools.partial(wrap.run, adapter.enter, module, method)
    return (yield from _route(module, split, args, kwargs))


@wrap.in_graphs(enter_call)
@wrap.in_graphs(enter_forward)
def _enter_in_graph(module: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> object:
    if running.call is None and (torch.is_grad_enabled() or _thread.step is not None):
        return NotImplemented
    return method(*args, **kwargs)


def _is_decided(module: nn.Module) -> bool:
    """Returns whether the call is a part of another, or is none of the variable's business."""
    if process.turn or process.is_verifying or running.call or _thread.is_whole:
        return True
    return vars(module).get(_MARK) is None or holding.calls.is_busy or compat.in_backward()


def _warn_if_recomputed(module: nn.Module) -> None:
    """Under a reentrant checkpoint, the only call with gradients is in the backward pass."""
    model: WatchedModel | None = vars(module).get(_MARK)
    if model is None or model.module is not module or process.turn or running.call:
        return
    if compat.in_backward() and torch.is_grad_enabled() and model.is_on():
        _warn_of_whole(model, f"{type(module).__name__} runs unsplit, since {_CHECKPOINTED}")


def _route(called: nn.Module, method: Method, args: Args, kwargs: Kwargs) -> Wrapping:
    model: WatchedModel = vars(called)[_MARK]
    module = wrappers.unwrap(called)
    if holding.calls.waiting and model.gathers:  # a release amid its collectives is too late
        holding.release("another call")
    if not _may_take_turns(model, kwargs):
        return (yield from _run_whole(args, kwargs))

    is_wrapped = _thread.wrapped is model or called is not module
    kind, doubt = _doubt(model, module, is_wrapped, args, kwargs)
    if doubt and kind not in model.trained_anyway and not _thread.step:
        result = yield from _run_whole(args, kwargs)
        _watch_for_training(model, kind, doubt, result)
        return result

    try:
        call = _begin(model, module, method, args, kwargs)
        if call is None:
            return (yield from _run_whole(args, kwargs))
        call.is_of_wrapper = called is not module
        result = call.run()
    except NeedsAllBatches as found:
        obstacle = model.obstacles[module] = str(found)
    except _ObstacleError as found:
        obstacle = str(found)
    else:
        model.calls_in_turns += 1
        model.run.note_split(type(module).__name__, model.runtime.group.size)
        return result
    return (yield from _run_as_script(model, module, obstacle, args, kwargs))


def _run_whole(args: Args, kwargs: Kwargs) -> Wrapping:
    with patched(_thread, "is_whole", True):
        return (yield args, kwargs)


def _run_as_script(
    model: WatchedModel, module: nn.Module, obstacle: str, args: Args, kwargs: Kwargs
) -> Wrapping:
    """Runs a call that cannot take turns, and lets those of its backbones try."""
    count = model.calls_in_turns
    is_outermost = _thread.obstacle is None
    # A turn inside a module that gathers its weights would have to gather them again.
    is_closed = compat.is_fsdp(module)
    with patched(_thread, "obstacle", obstacle), patched(_thread, "is_whole", is_closed):
        with patched(_thread, "wrapped", model):
            result = yield args, kwargs
    if is_outermost and model.calls_in_turns == count:
        _warn_of_whole(model, f"{type(module).__name__} runs unsplit, since {obstacle}")
    return result


def _warn_of_whole(model: WatchedModel, reason: str) -> None:
    model.run.note_whole(reason)
    warn(f"a call saves no memory: {reason}", key="whole call", scope=model)


def _warn_of_first_call(model: WatchedModel, reason: str) -> None:
    name = type(model.module).__name__
    _warn_of_whole(model, f"{name} ran unsplit at first, since {reason}; later calls are split")


# Which calls train


def _may_take_turns(model: WatchedModel, kwargs: Kwargs) -> bool:
    is_decoding = kwargs.get("past_key_values") is not None
    if not (torch.is_grad_enabled() or (_thread.step and not is_decoding)):
        return False
    if not model.is_on():
        return False
    if model.adapter and vars(model.adapter).get("suspended"):  # inside `unsplit` or `generate`
        return False
    is_traced = torch.jit.is_tracing() or torch.compiler.is_compiling()  # type: ignore[attr-defined,no-untyped-call]
    return not (is_traced or compat.in_transform() or compat.in_forward_ad())


def _doubt(
    model: WatchedModel, module: nn.Module, is_wrapped: bool, args: Args, kwargs: Kwargs
) -> tuple[object, str | None]:
    """Returns the kind of a call, and why other ranks may not make it or no backward pass follow.

    Such a call runs whole, until one of its kind has been trained.
    """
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
    return (module, doubt), doubt


def _watch_for_training(model: WatchedModel, kind: object, doubt: str, result: object) -> None:
    def notice(_: object) -> None:
        if kind not in model.trained_anyway:
            model.trained_anyway.add(kind)
            _warn_of_first_call(model, doubt)

    for x in tensors_of([result]).values():
        if x.grad_fn is not None:
            x.register_hook(torch.utils.hooks.unserializable_hook(notice))  # type: ignore[no-untyped-call]


def _obstacle(model: WatchedModel, module: nn.Module) -> str | None:
    """Returns a reason that is known in advance, and equal on all ranks."""
    # Lightning and TRL send a method of the trainer through DDP, in the place of `forward`.
    if "_ForwardRedirection" in str(getattr(vars(module).get("forward"), "__qualname__", "")):
        return "its step calls no module with a stack of layers"
    if compat.in_checkpoint():
        return _CHECKPOINTED
    if any(isinstance(x, nn.SyncBatchNorm) and x.training for x in module.modules()):
        return "its SyncBatchNorm needs the batches of all ranks at once"
    if _is_lazy(module):
        return "a lazy layer has not had its first call"
    return model.obstacles.get(module) or model.reducer.why_unknown()


def _is_lazy(module: nn.Module) -> bool:
    return any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))


# The beginning of the turns


def _begin(
    model: WatchedModel, module: nn.Module, method: Method, args: Args, kwargs: Kwargs
) -> CallInTurns | None:
    """Agrees on the turns. Returns None if the call is to run whole. Collective."""
    if obstacle := _obstacle(model, module):
        raise _ObstacleError(obstacle)
    if model.reducer.has_joined_ranks:
        _warn_of_whole(model, "some ranks have run out of batches, and wait in DDP's join")
        return None
    holding.release("another call")
    model.line = source_line()
    model.local_gradients.check()
    with patched(holding.calls, "is_busy", True):
        inputs = by_name(module.forward, args, kwargs)
        main = _thread.step and _thread.step.main
        try:
            if main and main is not model:  # to start it, all ranks must come
                rows = _meet(main, Meeting.OPTIONAL_CALL, 0, _kind_of(module, "beside"))
                if len({kind for _, kind, *_ in rows}) > 1:
                    raise _AloneError
            model.begin_call()
            return _agree(model, module, _taking_inputs(method, len(args)), inputs)
        except _AloneError:
            _warn_of_whole(model, f"other ranks do not make the call at {model.line}")
            return None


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
    model: WatchedModel, module: nn.Module, method: request.Method, inputs: Inputs
) -> CallInTurns | None:
    runtime = model.runtime
    device = streams.device_of(runtime.device)
    has_gradients = torch.is_grad_enabled()
    reason = Meeting.CALL if has_gradients else Meeting.OPTIONAL_CALL
    try:
        arguments = request.pack_arguments(inputs, device)
    except UnsupportedError as error:
        _meet(model, reason, -1)
        raise _ObstacleError(str(error)) from None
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
        raise _ObstacleError("an argument of another rank cannot be copied between ranks")
    if has_gradients and len(set(are_mixed)) > 1:
        raise UnsupportedError(
            f"before the call at {model.line}, only some ranks have cleared gradients that had no "
            "average yet, and so were mixed with those of other ranks' batches; clear them on all"
        )
    if not any(sizes):
        return None
    if len(set(kinds)) > 1:
        raise _ObstacleError("the ranks call different modules, or differ in autocast")

    # The longest comes first: it runs while there are no gradients yet, and is never replayed.
    sizes = [row[0] for row in model.own_group(rows)]
    owners = sorted(range(len(sizes)), key=lambda rank: -sizes[rank])
    changing = model.changing.get(module)
    is_averaged = model.reducer.must_be_called
    saved = request.Request(runtime, module, method, inputs, arguments, changing, is_averaged)
    saved.needs_padding = not (_thread.step and _thread.step.reads_only_loss)
    for p in saved.trainable():
        model.add_weight(p)
    return CallInTurns(model, saved, owners, model.next_number(), not any(waits), any(need_own))
