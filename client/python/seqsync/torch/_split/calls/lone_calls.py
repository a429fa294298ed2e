"""Describes a call that one rank makes, so that other ranks can serve its turn.

    order = describe(model, call, arguments, device)    # on the owner; it can be pickled
    with serving(order, device):                        # on each other rank
        make_call(model.module, order, device)

A serving rank calls the same module in the same modes, but with stand-ins for the arguments. That
call reaches routes.py like any other, and its turn then gets the owner's arguments and state.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._core.kernel_settings import KernelSettings
from seqsync.torch._internals import compat
from seqsync.torch._models import adapter
from seqsync.torch._sharded.call import source_line
from seqsync.torch._split.calls import joining_facts
from seqsync.torch._split.calls.beginning import ScriptCall
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.sending.packing import Packed
from seqsync.torch._split.turns import request
from seqsync.torch._split.turns.threads import Surroundings


class CallOrder(NamedTuple):
    """Tells another rank how to make the owner's call."""

    path: str  # of the called module in its model
    method: str
    is_training: bool  # that module
    positional: int  # the number of such arguments
    generators: list[torch.device]  # of the random generators among the arguments
    line: str
    has_gradients: bool
    is_inference: bool
    default_device: torch.device | None
    offloads_activations: bool
    surroundings: Surroundings
    settings: KernelSettings


class _Thread(threading.local):
    order: CallOrder | None = None  # that this thread serves


thread = _Thread()


def describe(
    model: WatchedModel, call: ScriptCall, arguments: Packed, device: torch.device
) -> CallOrder:
    """Returns the order for `call`, or raises an `UnsupportedError` if no other rank can obey."""
    kept: list[Any] = request.kept_on_rank(arguments)
    if others := [x for x in kept if type(x) is not torch.Generator]:
        kind = type(others[0]).__name__
        raise UnsupportedError(f"one of its arguments is a {kind}, which cannot be sent")
    return CallOrder(
        path=model.name_of(call.module).partition(" ")[2],
        method=_method_of(call),
        is_training=call.module.training,
        positional=len(call.args),
        generators=[x.device for x in kept],
        line=source_line(),
        has_gradients=torch.is_grad_enabled(),
        is_inference=torch.is_inference_mode_enabled(),
        default_device=_default_device(),
        offloads_activations=compat.saved_tensors_hooks() is not None,
        surroundings=Surroundings(device).for_other_process(),
        settings=KernelSettings.present(with_diffusers=True),
    )


def _method_of(call: ScriptCall) -> str:
    if vae_call := joining_facts.thread.vae_call:
        return vae_call.method
    is_forward = getattr(call.method, "args", ())[:1] == (adapter.enter,)  # see `enter_forward`
    return "forward" if is_forward else compat.CALL_METHOD


def _default_device() -> torch.device | None:
    """Raises for any other mode of PyTorch, which might change the owner's shard alone."""
    modes = compat.active_modes()
    device = None
    for mode in *modes.of_functions, *modes.of_operators:
        if type(mode).__module__ == "torch.utils._device":
            device = mode.device
        elif not compat.counts_flops(mode):
            raise UnsupportedError(f"it runs inside a {type(mode).__name__}, which cannot be sent")
    return device


@contextlib.contextmanager
def serving(order: CallOrder, device: torch.device) -> Iterator[None]:
    """Gives this thread the owner's modes for the duration of the block."""
    with contextlib.ExitStack() as stack:
        stack.callback(KernelSettings.present(with_diffusers=True).apply)
        order.settings.apply()
        stack.enter_context(torch.inference_mode(order.is_inference))
        stack.enter_context(torch.set_grad_enabled(order.has_gradients))
        for kind in {"cpu", device.type}:  # This rank may be inside a block of its own script.
            stack.enter_context(torch.autocast(kind, enabled=False))
        stack.enter_context(order.surroundings.entered())
        if order.default_device:
            stack.enter_context(_local(order.default_device, device))
        if order.offloads_activations:  # as the owner's hooks usually do
            stack.enter_context(torch.autograd.graph.save_on_cpu(pin_memory=device.type == "cuda"))
        stack.enter_context(patched(thread, "order", order))
        yield


def make_call(root: nn.Module, order: CallOrder, device: torch.device) -> Any:
    """Calls the ordered method of a module in `root`, with stand-ins for its arguments."""
    args: list[object] = [None] * order.positional
    if order.method in ("encode", "decode"):  # Only the call of a clip is offered.
        args = [torch.zeros((1,) * 5, device=device)]
    generators = (torch.Generator(_local(x, device)) for x in order.generators)
    kwargs = {f"generator {i}": x for i, x in enumerate(generators)}
    module = root.get_submodule(order.path)
    with patched(module, "training", order.is_training):
        return getattr(module, order.method)(*args, **kwargs)


def _local(owners: torch.device, own: torch.device) -> torch.device:
    return own if owners.type == own.type else owners
