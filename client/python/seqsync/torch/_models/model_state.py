"""Changes a model for one run of `verify`, and undoes the change afterwards."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._core import streams
from seqsync.torch._core.structure import map_tensors
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping, patched, wrapped


@contextlib.contextmanager
def watching(model: nn.Module, on_output: Callable[[str, object], None]) -> Iterator[None]:
    """Passes the name and the output of every module that returns to `on_output`."""
    with contextlib.ExitStack() as stack:
        for name, module in model.named_modules():

            def hook(_: nn.Module, args: Args, output: object, name: str = name) -> None:
                on_output(name, output)

            if not isinstance(module, torch.jit.ScriptModule):
                stack.callback(module.register_forward_hook(hook).remove)
        yield


@contextlib.contextmanager
def widened(model: nn.Module) -> Iterator[None]:
    """Replaces parameters, buffers and inputs in 16 bits with copies in f32.

    DDP keeps its hooks on the original parameters.
    """
    copies: dict[int, Tensor] = {id(x): x.float() for x in model.buffers() if _is_narrow(x)}
    for p in filter(_is_narrow, model.parameters()):
        copies[id(p)] = nn.Parameter(p.detach().float(), p.requires_grad)
    with contextlib.ExitStack() as stack:
        stack.enter_context(patched(model, "forward", wrapped(model, _with_wide_inputs)))
        for module in model.modules():
            tables: list[Any] = [_compat.parameters_of(module), _compat.buffers_of(module)]
            for table in tables:
                stack.callback(table.update, dict(table))
                table.update({name: copies.get(id(x), x) for name, x in table.items()})
        yield


def _with_wide_inputs(_: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    return (yield map_tensors((args, kwargs), lambda _, x: x.float() if _is_narrow(x) else x))


def _is_narrow(x: Tensor) -> bool:
    return x.is_floating_point() and x.itemsize == 2


@contextlib.contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Puts all modules into eval mode, without running a `train` method of the script."""
    modes = {module: module.training for module in model.modules()}
    for module in modes:
        module.training = False
    try:
        yield
    finally:
        for module, mode in modes.items():
            module.training = mode


@contextlib.contextmanager
def restoring(model: nn.Module, weights: bool) -> Iterator[None]:
    """The block starts without gradients, and its changes to tensors and streams are undone."""
    parameters = list(model.parameters()) if weights else []
    gradients = [p.grad for p in parameters]
    buffers = {module: dict(_compat.buffers_of(module)) for module in model.modules()}
    tensors = [x for x in (*parameters, *model.buffers()) if x.layout == torch.strided]
    values = [x.detach().to("cpu", copy=True) for x in tensors]
    device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
    rewind_streams = streams.snapshot(device)
    for p in parameters:
        p.grad = None
    try:
        yield
    finally:
        rewind_streams()
        for module, table in buffers.items():
            _compat.buffers_of(module).update(table)
        for x, value in zip(tensors, values, strict=True):
            if not torch.equal(x.detach().cpu(), value):
                x.data.copy_(value)
        for p, gradient in zip(parameters, gradients, strict=True):
            p.grad = gradient
        torch.clear_autocast_cache()
