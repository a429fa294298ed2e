"""Casts to float8 and back, whose gradient autograd rounds to float8 too.

    y = x.to(torch.float8_e4m3fn).float()

A shard has `ranks` times the gradient of one process. That rounds differently, and float8 cannot
hold `ranks` times the right value. So the gradient of `y` is rounded as in one process, and then
goes to `x` directly.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from torch import Tensor

from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, source_line
from seqsync.torch._sharded.operators import Op, each_tensor, rule, tensors_in
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded, SplitTensor, from_local, full_tensor, is_split
from seqsync.torch._transport.group import linear_map

CASTS = frozenset("to type float double half bfloat16".split())

_SOURCE = "seqsync float8 source"  # in the metadata of the node of a cast to float8


def is_float8(dtype: object) -> bool:
    return isinstance(dtype, torch.dtype) and dtype.is_floating_point and dtype.itemsize == 1


def is_involved(op: Op) -> bool:
    """Whether `op`, which is one of `CASTS`, casts to or from float8."""
    x = op.args[0]
    if type(x) is not Sharded:
        return False
    dtypes = x.dtype, *op.args[1:], *op.kwargs.values()
    return any(map(is_float8, dtypes)) and len(op.tensors()) == 1


def convert(op: Op) -> object:
    """Makes no decision to remember, since the next equal call may need a gradient."""
    x = op.args[0]
    if not is_split(x):
        return _convert_whole(op, x)
    local = op.run(x.local)
    if local is x.local:  # only the whole tensor tells whether it has a memory format
        return NotImplemented if "memory_format" in op.kwargs else x
    if not is_float8(x.dtype):
        return narrowed(op.call, x, local)
    if not is_float8(local.dtype) and local.requires_grad:
        local = _widened(op.call, x.local, local)
    return from_local(op.call, local, x.axes, x.placement)


@rule(compat.SCALED_MM, "own")
def scaled_product(op: Op) -> object:
    """Multiplies the local rows, if all rows have one scale."""
    x = op.args[0]
    if not is_split(x) or x.axes != (0,) or 0 in x.placement.layout.counts:
        return NotImplemented
    if any(scale.numel() > 1 for scale in tensors_in([op.get(2, "scale_a")], [])):
        return NotImplemented
    others, options = each_tensor((op.args[1:], op.kwargs), full_tensor)
    local = op.func(x.local, *others, **options)
    if not isinstance(local, Tensor):  # PyTorch 2.4 also returns the largest of all values.
        return NotImplemented
    op.flops = 2 * x.numel() * local.shape[1]
    return from_local(op.call, local, x.axes, x.placement)


def _convert_whole(op: Op, x: Tensor) -> Tensor:
    """If the result meets a shard, each rank would round only its own part of the gradient."""
    whole = full_tensor(x)
    y: Tensor = op.run(whole)
    if y is whole:
        return x
    if is_float8(x.dtype) and y.requires_grad:
        op.call.group.average_gradient(y)
    return y


def narrowed(call: SplitCall, x: SplitTensor, local: Tensor) -> Tensor:
    """Wraps `local`, which is the shard of `x` in float8, and notes where its gradient goes."""
    if is_float8(local.dtype) and local.grad_fn is not None:
        _metadata(local)[_SOURCE] = linear_map(x.local, _without_memory, lambda grad: grad)
    y = from_local(call, local, x.axes, x.placement)
    y.strides = geometry.compact(x.shape, x.stride())
    return y


def _without_memory(x: Tensor) -> Tensor:
    return x.new_zeros(()).expand(x.shape)


def _metadata(x: Tensor) -> dict[str, Any]:
    node: Any = x.grad_fn
    return {} if node is None else cast("dict[str, Any]", node.metadata)


def _widened(call: SplitCall, narrow: Tensor, wide: Tensor) -> Tensor:
    """Returns the values of `wide`, with a gradient that goes around the float8 shard `narrow`."""
    ranks = call.group.size
    if ranks == 1:
        return wide
    source = _metadata(narrow).get(_SOURCE)
    if source is None:
        warn(
            f"the gradient of the float8 tensor at {source_line()} is rounded differently than in "
            "one process; cast the tensor back directly after the cast to float8"
        )
        return wide

    values = [wide.detach()]  # emptied, so that the node does not keep them
    narrow_dtype = narrow.dtype
    source_dtype = source.dtype
    source_device = source.device

    def round_gradient(grad: Tensor) -> Tensor:
        return (grad / ranks).to(narrow_dtype).to(source_device, source_dtype) * ranks

    return linear_map(source, lambda _: values.pop(), round_gradient)
