"""Code that has got a sharded tensor without `__torch_function__` gets the whole tensor."""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._sharded import views
from seqsync.torch._sharded.operators import Op, each_tensor, tensors_in
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_tracked


def run(op: Op, sharded: list[Sharded], targets: list[Tensor]) -> Any:
    """Inside `torch.vmap`, or in a custom autograd function that `functions.py` has not seen."""
    _check(op.name, sharded, targets)
    frame: Any = sys._getframe()
    in_kernel = False
    while (frame := frame.f_back) and not _compat.in_backward():
        ctx = frame.f_locals.get("ctx") if frame.f_code.co_name == "forward" else None
        if isinstance(ctx, torch.autograd.function.BackwardCFunction):
            in_kernel = True
            op.call.operator = type(ctx).__name__.removesuffix("Backward")
            if any(map(_needs_gradient, sharded)) and not hasattr(ctx, "_seqsync_averages"):
                mean = functools.partial(each_tensor, function=op.call.group.mean)
                vars(ctx)["_seqsync_averages"] = ctx.register_prehook(mean)
            break
    result = _on_whole(op)
    # A kernel may write through a pointer, which must not lead to a gathered copy.
    reached = [x for x in sharded if in_kernel and is_tracked(x) and _reaches(op, result, x)]
    for x in reached:
        views.make_whole(x)
    return _on_whole(op) if reached else result


def _on_whole(op: Op) -> Any:
    args, kwargs = each_tensor((op.args, op.kwargs), full_tensor)
    return op.func(*args, **kwargs)


def _reaches(op: Op, result: Any, x: Sharded) -> bool:
    """Whether the result of `op` gives access to the memory of `x`."""
    if op.name in ("data_ptr", "untyped_storage", "storage", "numpy", "__dlpack__"):
        return True
    results = (y for y in tensors_in([result], []) if y.layout == torch.strided)
    return any(_compat.is_alias(full_tensor(x), y) for y in results)


def _needs_gradient(x: Sharded) -> bool:
    return x.local.requires_grad


def _check(name: str, sharded: list[Sharded], targets: list[Any]) -> None:
    for x in sharded:
        is_target = any(x is target for target in targets)
        is_changed = not x.is_attached or x.version not in (None, _compat.version(x.local))
        if _needs_gradient(x) and (is_target or is_changed) and not _compat.in_backward():
            raise UnsupportedError(
                f"{name} gets a sharded tensor in code that seqsync cannot follow, such as an "
                "alias of a custom function's apply, and it is or was changed in place; pass "
                "that code seqsync.torch.whole(x)"
            )
        if is_target:
            views.make_whole(x)


@_compat.uncompiled
def on_operator(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """An operator has reached a wrapper from C++, below autograd."""
    sharded = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    sharded[0].call.operator = str(func)
    if "_local_scalar_dense" not in str(func):
        targets = tensors_in(_compat.written_arguments(func, args, kwargs), [])
        _check(str(func), sharded, targets)
    plain = {id(x): full_tensor(x).detach() for x in sharded}
    args, kwargs = each_tensor((args, kwargs), lambda x: plain.get(id(x), x))
    return func(*args, **kwargs)
