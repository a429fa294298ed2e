"""Reductions, and other operators that mix some axes and keep the rest apart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import along, axes_of, run_on_shards
from seqsync.torch._sharded.rules.pointwise import pointwise
from seqsync.torch._sharded.tensor import (
    Sharded,
    from_local,
    full_tensor,
    is_split,
    redistribute,
)

# The position of the argument `dim`, and its default. Without one, the operator mixes all axes.
_DIM: dict[str, tuple[int, int | None]] = {
    **dict.fromkeys("softmax log_softmax softmin cumsum cumprod cummax cummin".split(), (1, None)),
    **dict.fromkeys("logcumsumexp argmax argmin prod median".split(), (1, None)),
    **dict.fromkeys("special_softmax special_log_softmax count_nonzero".split(), (1, None)),
    **dict.fromkeys("sort argsort glu".split(), (1, -1)),
    **dict.fromkeys("topk kthvalue".split(), (2, -1)),
    **dict.fromkeys("fft_fft fft_ifft fft_rfft fft_irfft".split(), (2, -1)),
    "normalize": (2, 1),
}
# The number of last axes that the operator mixes.
_LAST = {
    **dict.fromkeys("avg_pool1d max_pool1d adaptive_avg_pool1d".split(), 1),
    **dict.fromkeys("tril triu tril_ triu_ avg_pool2d max_pool2d adaptive_avg_pool2d".split(), 2),
    **dict.fromkeys("avg_pool3d max_pool3d adaptive_avg_pool3d".split(), 3),
    **dict.fromkeys("pixel_shuffle pixel_unshuffle".split(), 3),
}


@rule(" ".join(_DIM))
def along_dim(op: Op) -> Any:
    position, default = _DIM[op.name]
    dims = op.get(position, "dim", default)
    if not is_split(op.args[0]) or isinstance(dims, bool):
        return NotImplemented
    return along(op, axes_of(op.args[0], dims))


@rule(" ".join(_LAST) + " interpolate one_hot")
def along_last(op: Op) -> Any:
    x = op.args[0]
    if op.name == "one_hot":  # without a number of classes, it looks at all values
        known = op.get(1, "num_classes", -1) > 0 and is_split(x)
        return along(op, []) if known else NotImplemented
    if op.name.startswith("tri") or not is_split(x):
        return along(op, range(x.ndim - 2, x.ndim))
    mixed = range(x.ndim - _LAST.get(op.name, x.ndim - 2), x.ndim)
    labels = [None if axis in mixed else axis for axis in range(x.ndim)]

    def run(part: Tensor) -> Any:  # these operators refuse an empty part
        empty = [axis for axis in range(x.ndim) if not part.shape[axis] and axis not in mixed]
        if not empty:
            return op.run(part)
        sizes = [size or 1 for size in part.shape]
        return op.run(torch.cat([part, part.new_zeros(sizes)], empty[0])).narrow(empty[0], 0, 0)

    if not x.numel() or op.kwargs.get("return_indices") or "with_indices" in op.func.__name__:
        return NotImplemented
    return run_on_shards(op, run, [x], [labels], labels)


def mixed_only(call: SplitCall, x: Sharded, mixed: Sequence[int]) -> Sharded:
    """`x`, split only along axes in `mixed`, and with all its padding."""
    axes = tuple(axis for axis in x.axes if axis in mixed)
    if axes != x.axes:
        return redistribute(x, call, axes, call.blocks(x.shape[axes[0]]))
    return redistribute(x, call, axes, moves.with_padding(call, x.placement))


def total(call: SplitCall, part: Tensor, dims: list[int], keep: bool = False) -> Tensor:
    """The sum over `dims` and the ranks, in float32 or wider."""
    is_narrow = part.is_floating_point() and part.itemsize < 4
    return moves.add_up(call, part.sum(dims, keep, dtype=torch.float32 if is_narrow else None))


def _crosses(x: Any, dims: Any) -> bool:
    """Whether a reduction mixes the parts of different ranks."""
    return is_split(x) and bool({*axes_of(x, dims)} & {*x.axes})


def _is_valid(x: Tensor, dims: Any) -> bool:
    listed = [dims] if isinstance(dims, int) else dims
    if dims is None or isinstance(dims, bool) or not isinstance(listed, tuple | list):
        return dims is None
    inside = all(type(dim) is int and -x.ndim <= dim < x.ndim for dim in listed)
    return inside and 0 < len(listed) == len({dim % x.ndim for dim in listed})


@rule("sum mean")
def add(op: Op) -> Any:
    x, dims, dtype = op.args[0], op.get(1, "dim"), op.kwargs.get("dtype")
    if not is_split(x) or not _is_valid(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    if not _crosses(x, dims):
        return along(op, mixed)
    part = mixed_only(op.call, x, mixed).local
    dtype = op.func(part.new_zeros(1), dtype=dtype).dtype
    result = total(op.call, part.to(dtype), mixed, bool(op.get(2, "keepdim")))
    count = math.prod(x.shape[axis] for axis in mixed)
    return (result / count if op.name == "mean" else result).to(dtype)


@rule("nansum nanmean")
def add_numbers(op: Op) -> Any:
    x, dims, keep = op.args[0], op.get(1, "dim"), bool(op.get(2, "keepdim"))
    if not is_split(x) or not _is_valid(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    if not (_crosses(x, dims) and x.dtype == torch.float32 and op.kwargs.get("dtype") is None):
        return along(op, mixed)
    result = x.masked_fill(missing := x.isnan(), 0).sum(mixed, keep)
    return result if op.name == "nansum" else result / (~missing).float().sum(mixed, keep)


@rule("var std var_mean std_mean")
def variance(op: Op) -> Any:
    x, dims, unbiased = op.args[0], op.get(1, "dim"), op.get(2, "unbiased", True)
    dims, unbiased = (None, dims) if isinstance(dims, bool) else (dims, unbiased)
    if not is_split(x) or not _is_valid(x, dims) or not x.is_floating_point():
        return NotImplemented
    mixed, keep = axes_of(x, dims), bool(op.get(3, "keepdim"))
    if not _crosses(x, dims):
        return along(op, mixed)
    correction = op.kwargs.get("correction")
    count = math.prod(x.shape[a] for a in mixed) - (unbiased if correction is None else correction)
    if count <= 0:
        return NotImplemented
    wide = x.to(torch.promote_types(x.dtype, torch.float32))
    mean = wide.mean(mixed, keepdim=True)
    if op.name.startswith("std"):  # the norm has PyTorch's gradient at zero
        spread_ = torch.linalg.vector_norm(wide - mean, 2, mixed, keep) / math.sqrt(count)
    else:
        spread_ = (wide - mean).square().sum(mixed, keep) / count
    both = spread_.to(x.dtype), (mean if keep else mean.squeeze(mixed)).to(x.dtype)
    return both if op.name.endswith("_mean") else both[0]


@rule("amax amin max min any all logsumexp norm linalg_vector_norm linalg_norm")
def in_two_stages(op: Op) -> Any:
    """Reduces each part, and then the results of all ranks."""
    x, position = op.args[0], 2 if "norm" in op.name else 1
    dims = op.get(position, "dim")
    if isinstance(dims, Tensor) or "other" in op.kwargs:
        return pointwise(op)
    if not is_split(x) or not _is_valid(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    reduce = _reduction(op, dims) if _crosses(x, dims) else None
    if reduce is None:
        return along(op, mixed)
    x = mixed_only(op.call, x, mixed)
    if not min(x.placement.layout.counts):
        return along(op, mixed)
    size, axis = op.call.group.size, x.axes[-1]
    partial = from_local(op.call, reduce(x.local, mixed, True), (axis,), op.call.blocks(size))
    return reduce(full_tensor(partial), mixed, bool(op.get(position + 1, "keepdim")))


def _reduction(op: Op, dims: Any) -> Any:
    """A function of a tensor, dims and keepdim that can be applied twice, if there is one."""
    x, name = op.args[0], op.name
    if "norm" in name:
        order = op.get(1, "p" if name == "norm" else "ord")
        is_matrix = name == "linalg_norm" and len(axes_of(x, dims)) > 1 and order is not None
        order = 2 if order in (None, "fro") else order
        if is_matrix or isinstance(order, str) or not 1 <= order < math.inf:
            return None
        if op.get(5 if name == "norm" else 4, "dtype") or x.itemsize < 4:
            return None
        return lambda y, *rest: torch.linalg.vector_norm(y, order, *rest)
    if name in ("any", "all", "logsumexp"):
        return getattr(torch, name) if name != "logsumexp" or not x.requires_grad else None
    # Equal extremes share their gradient, so they must meet on one rank.
    if (x.requires_grad and torch.is_grad_enabled()) or (name[0] == "m" and dims is not None):
        return None
    return torch.amax if "max" in name else torch.amin


@rule("cosine_similarity")
def cosine_similarity(op: Op) -> Any:
    tensors, dim = op.tensors(), op.get(2, "dim", 1)
    if len(tensors) != 2 or tensors[0].ndim != tensors[1].ndim:
        return NotImplemented
    mixed = axes_of(tensors[0], dim)
    labels = [None if axis in mixed else axis for axis in range(tensors[0].ndim)]
    return run_on_shards(op, op.run_on, tensors, [labels] * 2, labels)
