"""Changes a model for one run of `verify`, and undoes the change afterwards."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync._patching import patched
from seqsync.torch._core import streams
from seqsync.torch._core.structure import map_tensors
from seqsync.torch._internals import compat
from seqsync.torch._models.verification import host_copies, leaves
from seqsync.torch._models.wrap import Args, Kwargs, Wrapping, wrapped
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.parts import as_words, parts_of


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

    DDP keeps its hooks on the original parameters. Quantized weights stay as they are.
    """
    copies: dict[int, Tensor] = {id(x): x.float() for x in filter(can_widen, model.buffers())}
    for p in filter(can_widen, model.parameters()):
        copies[id(p)] = nn.Parameter(p.detach().float(), p.requires_grad)
    with contextlib.ExitStack() as stack:
        stack.enter_context(patched(model, "forward", wrapped(model, _with_wide_inputs)))
        for module in model.modules():
            tables: list[Any] = [compat.parameters_of(module), compat.buffers_of(module)]
            for table in tables:
                stack.callback(table.update, dict(table))
                table.update({name: copies.get(id(x), x) for name, x in table.items()})
        yield


def _with_wide_inputs(_: nn.Module, args: Args, kwargs: Kwargs) -> Wrapping:
    return (yield map_tensors((args, kwargs), lambda _, x: x.float() if _is_narrow(x) else x))


def can_widen(x: Tensor) -> bool:
    """A subclass may only report a 16-bit dtype, and store its values in another format."""
    return type(x) in (Tensor, nn.Parameter) and _is_narrow(x)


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
def restoring(model: nn.Module, weights: bool, group: Group | None = None) -> Iterator[None]:
    """Undoes the block's changes to the tensors of `model` and to the random streams.

    With a `group`, entering it is collective, and the ranks of a host share their equal copies.
    """
    buffers = {module: dict(compat.buffers_of(module)) for module in model.modules()}
    tensors = [*(model.parameters() if weights else []), *model.buffers()]
    values = _share_values(group, tensors) if group else list(map(_copy_values, tensors))
    device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")
    rewind_streams = streams.snapshot(device)
    try:
        yield
    finally:
        rewind_streams()
        for module, table in buffers.items():
            compat.buffers_of(module).update(table)
        for x, saved in zip(tensors, values, strict=True):
            _restore_values(x, saved)
        torch.clear_autocast_cache()


@contextlib.contextmanager
def fresh_gradients(model: nn.Module) -> Iterator[WeakIdKeyDictionary]:
    """Lets a backward pass in the block start without gradients, and puts the old ones back.

    The keys of the result are the leaves outside `model` that the pass has reached so far. Their
    values are restored too, since a hook may step an optimizer.
    """
    inside = {p: p.grad for p in model.parameters()}
    outside = WeakIdKeyDictionary()  # a checkpoint's own leaves must be freed as the pass goes on

    def set_aside(leaf: Tensor) -> None:
        if leaf not in inside and leaf not in outside:
            values = _copy_values(leaf) if isinstance(leaf, nn.Parameter) else None
            outside[leaf] = leaf.grad, values
            leaf.grad = None

    for p in inside:
        p.grad = None
    try:
        with leaves.before_each_pass(set_aside):
            yield outside
    finally:
        for p, gradient in inside.items():
            p.grad = gradient
        for leaf, (gradient, values) in list(outside.items()):
            leaf.grad = gradient
            if values is not None:
                _restore_values(leaf, values)


def _stored_words(x: Tensor) -> list[Tensor]:
    """Returns views of the bits of `x`, whose change invalidates no graph that has saved it."""
    if x.layout != torch.strided or x.is_quantized:  # its parts would be copies
        return []
    return [as_words(part.data) for part in parts_of(x)]


def _copy_values(x: Tensor) -> list[Tensor]:
    return [words.to("cpu", copy=True) for words in _stored_words(x)]


def _share_values(group: Group, tensors: list[Tensor]) -> list[list[Tensor]]:
    """Like `_copy_values` of each tensor, with one copy for the ranks of a host. Collective."""
    words = list(map(_stored_words, tensors))
    copies = iter(host_copies.shared(group, [x for parts in words for x in parts]))
    return [[next(copies) for _ in parts] for parts in words]


def _restore_values(x: Tensor, saved: list[Tensor]) -> None:
    for words, earlier in zip(_stored_words(x), saved, strict=True):
        if not torch.equal(words.cpu(), earlier):
            words.copy_(earlier)
