"""Wraps the entries of a model, so that its calls reach entry.py. Nothing here communicates."""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from seqsync.torch._internals import compat
from seqsync.torch._models import wrap
from seqsync.torch._models.arguments import by_name
from seqsync.torch._models.module_tree import has_stack, is_stack
from seqsync.torch._models.turns import wrappers
from seqsync.torch._models.turns.adapter import can_be_called, process
from seqsync.torch._models.unsplit_call import has_long_input
from seqsync.torch._models.wrap import Args, Kwargs
from seqsync.torch._split import phases
from seqsync.torch._split.backward import reducers, script_backward
from seqsync.torch._split.calls import cuda_graphs, dropped, entry, pickling
from seqsync.torch._split.calls.watched import MARK, VariableState, WatchedModel
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.turns import flop_counter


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
    known = vars(module).get(MARK)
    model: WatchedModel = known if known and known.module is module else WatchedModel(module, run)
    script_backward.install()
    pickling.install()
    dropped.install()
    cuda_graphs.install()
    flop_counter.install()
    _add_entry(module, model)
    wrap.wrap(module, entry.enter_forward)
    for backbone in _backbones(module):
        inner = vars(backbone).get(MARK)
        if inner is None or not inner.reducer.must_be_called:  # or it has a wrapper of its own
            _add_entry(backbone, model)
    for layer in outer:
        if vars(layer).get(MARK) is not model:
            _watch_wrapper(layer, model)
    if optimizer is not None:
        model.reducer = reducers.ColossalReducer(optimizer)


def watch_if_new(module: nn.Module, run: VariableState) -> None:
    """Watches a further model of a trainer, such as a teacher, which may have no wrapper."""
    if _is_new(wrappers.unwrap(module)):
        watch(module, run)


def _is_new(module: nn.Module) -> bool:
    """Returns whether `module` has a stack of layers, and no part that is watched already.

    A loss may be a module that holds the trained model, and a teacher may be a copy of that.
    """
    return has_stack(module) and not any(vars(x).get(MARK) for x in module.modules())


def watch_sharded(module: nn.Module, run: VariableState) -> None:
    """Watches a module that the script has passed to `fully_shard`.

    The outermost module comes last, and takes over from the others.
    """
    if has_stack(module):
        watch(module, run)


def _watch_wrapper(layer: nn.Module, model: WatchedModel) -> None:
    """Wraps the call of DDP or of DeepSpeed's engine, and gives `model` the matching reducer."""
    model.wrappers.add(layer)
    if isinstance(layer, DistributedDataParallel):
        model.reducer = reducers.DdpReducer(layer)
        vars(layer)[MARK] = model
        wrap.wrap(layer, entry.enter_ddp)
    elif wrappers.is_engine(layer):  # its own `forward` prepares ZeRO for each pass
        if layer.basic_optimizer is not None:  # a teacher's has none
            model.reducer = reducers.DeepSpeedReducer(layer)
        _add_entry(layer, model)
        wrap.wrap(layer, entry.enter_forward)


def _add_entry(module: nn.Module, model: WatchedModel) -> None:
    vars(module)[MARK] = model
    wrap.wrap(module, entry.enter_call, compat.CALL_METHOD)
    if inspect.isfunction(getattr(type(module), "generate", None)):
        wrap.wrap(module, entry.enter_generate, "generate")


def _backbones(module: nn.Module) -> Iterator[nn.Module]:
    """Yields the modules in `module` that have a stack of layers, other than those layers."""
    for child in module.children():
        if has_stack(child) and not isinstance(child, torch.jit.ScriptModule):
            if type(child).forward is not nn.Module.forward and not compat.compiled_original(child):
                yield child
            if not is_stack(child):
                yield from _backbones(child)


@contextlib.contextmanager
def finding_models(run: VariableState) -> Iterator[None]:
    """Watches each further model that is called inside the block, from its next call on.

    A global hook would rule out the shortcuts of a split call, so each candidate gets its own.
    """
    thread = threading.get_ident()

    def notice(module: nn.Module, args: Args, kwargs: Kwargs) -> None:
        if threading.get_ident() != thread or process.loop_turn:
            return
        if phases.of_thread(Phase.WHOLE, *phases.PASSES) or not _is_new(module):
            return
        watch(module, run)
        if has_long_input(by_name(module.forward, args, kwargs)):
            vars(module)[MARK].warn_of_first_call("it is no attribute of the trainer")
        for each in module.modules():
            if handle := handles.get(each):
                handle.remove()

    modules = run.built_modules()
    known = {id(x) for module in modules if vars(module).get(MARK) for x in module.modules()}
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
