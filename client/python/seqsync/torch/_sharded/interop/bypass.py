"""Gives the whole tensor to code in which rules cannot run.

Rules rely on autograd to record what they do to a shard. That fails in code that tracks gradients
itself, and in C++, which does not consult `__torch_function__`:

    torch.vmap(f)(x)  # the operators in `f` come to `run`
    extension.f(x)    # its ATen operators come to `on_operator`

Gradients are still right, because autograd takes the wrapper for the whole tensor.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from types import FrameType
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.operators import (
    Function,
    Kwargs,
    Op,
    each_tensor,
    replace_tensors,
    tensors_in,
)
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_tracked
from seqsync.torch._transport.group import Group


def run(op: Op, sharded: list[Sharded], targets: list[Tensor]) -> object:
    """Runs `op` in `torch.vmap`, or in a custom function that functions.py has not seen."""
    _prepare_writes(op.name, sharded, targets)
    ctx = _running_custom_forward()
    if ctx is None:
        return _run_whole(op)

    op.call.operator = type(ctx).__name__.removesuffix("Backward")
    if any(x.local.requires_grad for x in sharded) and not hasattr(ctx, "_seqsync_averages"):
        mean = functools.partial(_mean, op.call.group, [(x.shape, x.stride()) for x in sharded])
        vars(ctx)["_seqsync_averages"] = ctx.register_prehook(
            lambda grads: each_tensor(grads, mean)
        )
    result = _run_whole(op)

    # A kernel may write through a pointer, which must not lead to a gathered copy.
    exposed = [x for x in sharded if is_tracked(x) and _exposes_memory(op, result, x)]
    for x in exposed:
        views.make_whole(x)
    return _run_whole(op) if exposed else result


def _mean(group: Group, operand_layouts: list[object], grad: Tensor) -> Tensor:
    """Averages a gradient. Some kernels assume that it lies in memory as their operand does."""
    mean = group.mean(grad)
    if not grad.is_contiguous() and (grad.shape, grad.stride()) in operand_layouts:
        return torch.empty_like(grad).copy_(mean)
    return mean.contiguous()


def _running_custom_forward() -> Any:
    """Returns the `ctx` of the innermost custom function that is in its forward pass, or None."""
    if compat.in_backward():
        return None
    frame: FrameType | None = sys._getframe(1)
    while frame:
        if frame.f_code.co_name == "forward":
            ctx = frame.f_locals.get("ctx")
            if isinstance(ctx, torch.autograd.function.BackwardCFunction):
                return ctx
        frame = frame.f_back
    return None


def _run_whole(op: Op) -> object:
    args, kwargs = each_tensor((op.args, op.kwargs), full_tensor)
    return op.func(*args, **kwargs)


def _exposes_memory(op: Op, result: object, x: Sharded) -> bool:
    """Whether the result of `op` gives access to the memory of `x`."""
    if op.name in ("data_ptr", "untyped_storage", "storage", "numpy", "__dlpack__"):
        return True
    results = (y for y in tensors_in([result], []) if y.layout == torch.strided)
    return any(compat.is_alias(full_tensor(x), y) for y in results)


def _prepare_writes(name: str, sharded: list[Sharded], targets: list[Tensor]) -> None:
    """Makes the targets whole, and refuses a write that would give a wrong gradient."""
    for x in sharded:
        is_target = any(x is target for target in targets)
        is_changed = not x.is_attached or x.version not in (None, compat.version(x.local))
        if x.local.requires_grad and (is_target or is_changed) and not compat.in_backward():
            raise UnsupportedError(
                f"{name} gets a sharded tensor in code that seqsync cannot follow, such as an "
                "alias of a custom function's apply, and it is or was changed in place; pass "
                "that code seqsync.torch.whole(x)"
            )
        if is_target:
            views.make_whole(x)


@compat.uncompiled
def on_operator(func: Function, args: Sequence[object], kwargs: Kwargs) -> object:
    """Runs an ATen operator that has reached a wrapper from C++, below autograd."""
    sharded = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    sharded[0].call.operator = str(func)
    if "_local_scalar_dense" not in str(func):
        targets = tensors_in(compat.written_arguments(func, args, kwargs), [])
        _prepare_writes(str(func), sharded, targets)
    plain = {id(x): full_tensor(x).detach() for x in sharded}
    args, kwargs = replace_tensors((args, kwargs), plain)
    return func(*args, **kwargs)
