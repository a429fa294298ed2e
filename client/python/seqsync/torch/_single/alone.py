"""Runs code in the script alone, on gathered tensors. That is right for any code, but slow."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync._patching import patched
from seqsync.errors import UnsupportedError, warn
from seqsync.torch._internals import compat
from seqsync.torch._models.explain.report import NOTABLE_BYTES
from seqsync.torch._sharded import tensor
from seqsync.torch._sharded.call import running, source_line, trusted
from seqsync.torch._sharded.operators import Kwargs, replace_tensors, tensors_in
from seqsync.torch._sharded.placement import REPLICATED
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, current, is_split, to_local
from seqsync.torch._single import backward, copies, operands
from seqsync.torch._single.orders import order
from seqsync.torch._single.process import Box, has_number, process, register
from seqsync.torch._transport.memory import checksums


def gather(x: Sharded, reader: str = "", for_good: bool = False) -> Tensor:
    """Returns all of `x` as a plain tensor. With `for_good`, `x` sees later writes to that."""
    if not has_number(x):
        whole: Tensor = to_local(x)
        return whole
    with trusted(), compat.outside_transforms():
        return order(_gather, x, reader, for_good, reads_kernels=False)


def _gather(x: Sharded, reader: str, for_good: bool) -> Tensor:
    x.call.operator = reader or x.call.operator
    whole = views.make_whole(x) if for_good else to_local(x)
    if x.cached_layouts:  # The script may write to it.
        x.cached_layouts.pop(REPLICATED, None)
    return operands.leave(whole)


def run(
    name: str,
    function: Callable[..., Any],
    args: Any,
    kwargs: Kwargs,
    cause: str = "",
    is_opaque: bool = False,
) -> Any:
    """Runs `function`, and hands its writes back to the shards.

    PyTorch may not count the writes of a function that `is_opaque`, so checksums find those.
    """
    tensors = tensors_in((args, kwargs), [])
    sharded = {id(x): x for x in tensors if type(x) is Sharded}
    if cause:
        _warn(name, cause, sharded.values())
    gathered = {key: gather(x, name) for key, x in sharded.items()}

    def states() -> list[Any]:
        has_sums = is_opaque or torch.is_inference_mode_enabled()
        with compat.without_modes():
            sums = checksums(list(gathered.values())) if has_sums else [0] * len(gathered)
            return list(zip(map(compat.version, gathered.values()), sums, strict=True))

    if is_opaque:
        copies.note_writes(tensors)
    before = states()
    args, kwargs = replace_tensors((args, kwargs), gathered)
    with patched(running, "call", None):
        result = function(*args, **kwargs)
    written = {}
    for key, old, new in zip(sharded, before, states(), strict=True):
        if old != new:
            _write_back(sharded[key], gathered[key], is_counted=old[0] != new[0])
            written[id(gathered[key])] = sharded[key]
    return replace_tensors(result, written) if written else result


def _write_back(x: Sharded, values: Tensor, is_counted: bool) -> None:
    if has_number(x):
        with trusted(), compat.outside_transforms():
            order(_copy, x, values if is_counted else values.detach(), is_counted)


def _copy(x: Sharded, values: Tensor, is_counted: bool) -> None:
    with torch.set_grad_enabled(is_counted and torch.is_grad_enabled()):
        (x if is_counted else x.data).copy_(values)


def _warn(name: str, cause: str, tensors: Any) -> None:
    nbytes = sum(x.numel() * x.dtype.itemsize for x in tensors if is_split(x))
    if running.call and nbytes >= NOTABLE_BYTES:
        warn(
            f"{name} at {source_line()} runs on the whole sequence in the script alone, since "
            f"{cause}",
            key=(name, cause),
        )


# C++ code, such as TorchScript, calls operators below autograd. To autograd, the sharded tensor is
# then the whole one, and the node of its wrapper gets the gradient.


def below_autograd(func: Any, args: Any, kwargs: Kwargs) -> Any:
    for x in tensors_in((args, kwargs), []):
        if type(x) is Sharded and has_number(x):
            with compat.without_subclasses():
                node = x.grad_fn
            if node is not None and node not in backward.exits:
                with trusted():
                    backward.exits[node] = order(_exit_at_wrapper, x, is_operator=False)
    with torch.no_grad():
        return run(str(func), func, args, kwargs, "C++ code such as TorchScript calls it")


def _exit_at_wrapper(x: Sharded) -> Box:
    if not current(x).is_attached:
        raise UnsupportedError(
            "C++ code such as TorchScript gets a sharded tensor that was changed in place; pass "
            "it a clone"
        )
    return register(Box(operands.exit_at_wrapper(x)))


def backward_of_wrapper(original: Callable[..., Any], ctx: Any, grad: Tensor) -> Any:
    """Wraps the backward method of `tensor.Attach`."""
    if running.is_agreed:
        return original(ctx, grad)
    if process.helpers:
        backward.begin()
        grad = tensor.full_tensor(grad) * process.group.size
    return backward.after_meeting("a wrapper", original)(ctx, grad)
