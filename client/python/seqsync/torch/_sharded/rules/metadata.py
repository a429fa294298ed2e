"""Operators that read only the shape, the strides or the type of a sharded tensor.

They need no communication. The wrapper has the whole shape, `Sharded.strides` the strides of one
process, and the local shard the autograd history.
"""

from __future__ import annotations

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.operators import Op, query
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    current,
    from_local,
    full_tensor,
    is_split,
    local_template,
)

_FACTORIES = "new_empty", "new_zeros", "new_ones", "new_full"


@query(
    """shape size dim ndim numel nelement ndimension __len__ dtype device layout is_floating_point
    is_complex is_signed element_size itemsize nbytes is_cuda is_cpu is_meta is_xla is_mps is_xpu
    is_mtia is_nested is_sparse is_sparse_csr is_quantized is_mkldnn get_device result_type names
    is_same_size has_names __hash__ __dir__ __dlpack_device__"""
)
def of_wrapper(op: Op) -> object:
    """The wrapper answers as a plain tensor would, since it has the whole shape and the type."""
    with compat.without_subclasses():
        return op.func(*op.args, **op.kwargs)


@query("is_contiguous stride dim_order")
def of_strides(op: Op) -> object:
    """Answers with the strides of one process, which may differ from those of the shard."""
    x = op.args[0]
    if op.name == "is_contiguous" and len(op.args) + len(op.kwargs) == 1:
        return x.strides is None
    return op.func(_meta(x), *op.args[1:], **op.kwargs)


@compat.unrecorded
def _meta(x: Tensor) -> Tensor:
    return geometry.stand_in(x, "meta")


@query(
    f"""requires_grad is_leaf output_nr is_inference is_conj is_neg is_pinned new new_zeros
    new_ones new_empty new_full new_tensor new_empty_strided {compat.SHARD_PROPERTIES}"""
)
def of_shard(op: Op) -> object:
    """The local shard answers questions about autograd, and creates tensors of its type."""
    x, *rest = op.args
    if type(x) is not Sharded or any(isinstance(y, Tensor) and y.ndim for y in rest):
        return NotImplemented
    if x.is_stale:
        x = current(x)
    if op.name in _FACTORIES and is_split(x):
        result = _new_split_tensor(op, x)
        if result is not None:
            return result
    return op.func(local_template(x), *rest, **op.kwargs)


def _new_split_tensor(op: Op, x: SplitTensor) -> Sharded | None:
    """Returns the result of `x.new_zeros` or the like, split as `x` is, or None if it stays whole.

    If it has the sizes of `x` along the split axes, the model is likely to copy tokens into it.
    """
    if running.call is not x.call or is_bypassed():
        return None
    arguments = op.args[1:]
    if arguments and isinstance(arguments[0], tuple | list):
        sizes, *rest = arguments
    else:
        sizes = arguments
        rest = []
    if len(sizes) != x.ndim or not all(sizes[axis] == x.shape[axis] for axis in x.axes):
        return None

    local_sizes = geometry.resized(sizes, x.axes, x.placement.sizes)
    local = op.func(x.local, local_sizes, *rest, **op.kwargs)
    return from_local(x.call, local, x.axes, x.placement)


@query("type_as view_as reshape_as expand_as to")
def like_other(op: Op) -> object:
    """Passes on only the type or the shape of the second argument, so that it is not gathered."""
    x = op.args[0]
    other = op.get(1, "other", op.kwargs.get("tensor"))
    if not isinstance(other, Tensor):
        return NotImplemented
    if op.name in ("to", "type_as"):
        options = {name: value for name, value in op.kwargs.items() if value is not other}
        return x.to(other.device, other.dtype, *op.args[2:], **options)
    method = getattr(x, op.name.removesuffix("_as"))
    return method(other.shape)


@query("_nested_tensor_from_mask_left_aligned")
def is_padded_at_end(op: Op) -> object:
    """`nn.TransformerEncoder` asks this of its mask, and passes its input only for the shape."""
    x, mask = op.args
    return op.func(torch.empty((), device=x.device).expand(x.shape), full_tensor(mask))


@query("__eq__ __ne__")
def compare_with_marker(op: Op) -> object:
    """A tensor equals no string and not None. Wan's VAE marks empty frame caches with these."""
    other = op.get(1, "other")
    if other is None or type(other) is str:
        return op.name == "__ne__"
    return NotImplemented


@query("type")
def type_name(op: Op) -> object:
    """`x.type()` returns the name of the type. With an argument it converts, and is no query."""
    if len(op.args) + len(op.kwargs) != 1:
        return NotImplemented
    return local_template(op.args[0]).type()
