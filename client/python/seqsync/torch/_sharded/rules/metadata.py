"""Operators that read only the shape, the strides or the type of a sharded tensor."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded import geometry
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.operators import Op, query
from seqsync.torch._sharded.tensor import Sharded, current, from_local, is_split, local_template

_FILLED = "new_empty", "new_zeros", "new_ones", "new_full"


@query(
    """shape size dim ndim numel nelement ndimension __len__ dtype device layout is_floating_point
    is_complex is_signed element_size itemsize nbytes is_cuda is_cpu is_meta is_xla is_mps is_xpu
    is_mtia is_nested is_sparse is_sparse_csr is_quantized is_mkldnn get_device result_type names
    is_same_size has_names __hash__ __dir__ __dlpack_device__"""
)
def of_wrapper(op: Op) -> Any:
    with _compat.without_subclasses():
        return op.func(*op.args, **op.kwargs)


@query("is_contiguous stride dim_order")
def of_strides(op: Op) -> Any:
    x = op.args[0]
    if op.name == "is_contiguous" and len(op.args) + len(op.kwargs) == 1:
        return x.strides is None
    return op.func(_meta(x), *op.args[1:], **op.kwargs)


@_compat.unrecorded
def _meta(x: Tensor) -> Tensor:
    return geometry.stand_in(x, "meta")


@query(
    f"""requires_grad is_leaf grad_fn output_nr is_inference is_conj is_neg is_pinned new new_zeros
    new_ones new_empty new_full new_tensor new_empty_strided {_compat.PART_PROPERTIES}"""
)
def of_part(op: Op) -> Any:
    x, *rest = op.args
    if type(x) is not Sharded or any(isinstance(y, Tensor) and y.ndim for y in rest):
        return NotImplemented
    x = current(x) if x.is_stale else x
    if op.name in _FILLED and is_split(x) and running.call is x.call and not is_bypassed():
        sizes, rest = (
            (rest[0], rest[1:]) if rest and isinstance(rest[0], tuple | list) else (rest, [])
        )
        if len(sizes) == x.ndim and all(sizes[axis] == x.shape[axis] for axis in x.axes):
            # The model is likely to copy tokens of `x` into it.
            own = [x.local.shape[axis] if axis in x.axes else n for axis, n in enumerate(sizes)]
            return from_local(
                x.call, op.func(x.local, own, *rest, **op.kwargs), x.axes, x.placement
            )
    return op.func(local_template(x), *op.args[1:], **op.kwargs)


@query("type_as view_as reshape_as expand_as to")
def like_other(op: Op) -> Any:
    """Only the type or the shape of the second argument counts."""
    x, other = op.args[0], op.get(1, "other", op.kwargs.get("tensor"))
    rest = {k: value for k, value in op.kwargs.items() if value is not other}
    if not isinstance(other, Tensor):
        return NotImplemented
    if op.name in ("to", "type_as"):
        return x.to(other.device, other.dtype, *op.args[2:], **rest)
    return getattr(x, op.name.removesuffix("_as"))(other.shape)


@query("type")
def type_name(op: Op) -> Any:
    return (
        local_template(op.args[0]).type() if len(op.args) + len(op.kwargs) == 1 else NotImplemented
    )
