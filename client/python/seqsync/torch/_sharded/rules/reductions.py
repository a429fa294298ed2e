"""Reductions.

The cost depends on whether the operator mixes a split axis. For an `x` of [tokens, channels] that
is split by tokens:

    x.sum(1)     # runs on each shard, and the result is sharded
    x.sum(0)     # each rank reduces its shard, and the ranks combine these small results
    x.median(0)  # cannot be combined, so `x` moves to a split by channels first

`along` in labels.py serves the first and the last case. This file adds the second.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import along, axes_of, label_axes, run_on_shards
from seqsync.torch._sharded.rules.pointwise import pointwise
from seqsync.torch._sharded.tensor import (
    SplitTensor,
    from_local,
    full_tensor,
    is_split,
    redistribute,
)

_Reduction = Callable[[Tensor, list[int], bool], Tensor]  # takes a tensor, `dim` and `keepdim`


@rule("one_hot")
def one_hot(op: Op) -> object:
    if op.get(1, "num_classes", -1) <= 0:  # it would look at all values to count the classes
        return NotImplemented
    return along(op, [])


def total(call: SplitCall, shard: Tensor, dims: list[int], keepdim: bool = False) -> Tensor:
    """Returns the sum over `dims` and the ranks, in float32 or wider. Collective."""
    is_low_precision = shard.is_floating_point() and shard.itemsize < 4
    dtype = torch.float32 if is_low_precision else None
    return moves.add_up(call, torch.sum(shard, dims, keepdim, dtype=dtype))


def _split_for_reduction(call: SplitCall, x: SplitTensor, mixed: Sequence[int]) -> SplitTensor:
    """Returns `x` with all its padding, and split only along axes in `mixed`.

    The reduced shards of all ranks then have the same shape.
    """
    axes = tuple(axis for axis in x.axes if axis in mixed)
    if axes == x.axes:
        placement = moves.with_padding(call, x.placement)
    else:
        (axis,) = axes
        placement = call.blocks(x.shape[axis])
    moved = redistribute(x, call, axes, placement)
    assert is_split(moved)
    return moved


def _crosses_ranks(x: SplitTensor, mixed: Sequence[int]) -> bool:
    """Returns whether a reduction over `mixed` combines the shards of different ranks."""
    return not set(mixed).isdisjoint(x.axes)


def _reduced_count(x: Tensor, mixed: Sequence[int]) -> int:
    """Returns how many elements of `x` go into each element of the result."""
    return math.prod(x.shape[axis] for axis in mixed)


def _are_valid_dims(x: Tensor, dims: object) -> bool:
    """Returns whether `dims` is None or names distinct axes. PyTorch judges any other value."""
    if dims is None:
        return True
    listed = [dims] if isinstance(dims, int) else dims
    if not isinstance(listed, tuple | list) or not listed:
        return False
    axes = set()
    for dim in listed:
        if type(dim) is not int or not -x.ndim <= dim < x.ndim:
            return False
        axes.add(dim % x.ndim)
    return len(axes) == len(listed)


@rule("sum mean")
def sum_or_mean(op: Op) -> object:
    x = op.args[0]
    dims = op.get(1, "dim")
    if not is_split(x) or not _are_valid_dims(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    if not _crosses_ranks(x, mixed):
        return along(op, mixed)

    shard = _split_for_reduction(op.call, x, mixed).local
    # A run on one element gives the type of the result, or PyTorch's error for this type.
    dtype = op.func(shard.new_zeros(1), dtype=op.kwargs.get("dtype")).dtype
    result = total(op.call, shard.to(dtype), mixed, keepdim=bool(op.get(2, "keepdim")))
    if op.name == "mean":
        result = result / _reduced_count(x, mixed)
    return result.to(dtype)


@rule("nansum nanmean")
def nansum_or_nanmean(op: Op) -> object:
    x = op.args[0]
    dims = op.get(1, "dim")
    keepdim = bool(op.get(2, "keepdim"))
    if not is_split(x) or not _are_valid_dims(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    is_float32 = x.dtype == torch.float32 and op.kwargs.get("dtype") is None
    if not _crosses_ranks(x, mixed) or not is_float32:
        return along(op, mixed)

    is_nan = x.isnan()
    result = x.masked_fill(is_nan, 0).sum(mixed, keepdim)
    if op.name == "nansum":
        return result
    return result / (~is_nan).float().sum(mixed, keepdim)


@rule("var std var_mean std_mean")
def variance(op: Op) -> object:
    x = op.args[0]
    dims = op.get(1, "dim")
    unbiased = op.get(2, "unbiased", True)
    if isinstance(dims, bool):  # the overload `var(x, unbiased)`
        unbiased = dims
        dims = None
    if not is_split(x) or not _are_valid_dims(x, dims) or not x.is_floating_point():
        return NotImplemented
    mixed = axes_of(x, dims)
    if not _crosses_ranks(x, mixed):
        return along(op, mixed)

    correction = op.kwargs.get("correction")
    if correction is None:
        correction = unbiased
    degrees_of_freedom = _reduced_count(x, mixed) - correction
    if degrees_of_freedom <= 0:
        return NotImplemented
    result, mean = _variance_and_mean(op, x, mixed, degrees_of_freedom)
    if op.name.endswith("_mean"):
        return result, mean
    return result


def _variance_and_mean(
    op: Op, x: Tensor, mixed: list[int], degrees_of_freedom: float
) -> tuple[Tensor, Tensor]:
    """Returns the variance (its root for `std`) and the mean. Two passes avoid cancellation."""
    keepdim = bool(op.get(3, "keepdim"))
    upcast = x.to(torch.promote_types(x.dtype, torch.float32))
    mean = upcast.mean(mixed, keepdim=True)
    if op.name.startswith("std"):
        # Unlike the root of the variance, the norm has PyTorch's gradient at zero.
        result = torch.linalg.vector_norm(upcast - mean, 2, mixed, keepdim)
        result = result / math.sqrt(degrees_of_freedom)
    else:
        result = (upcast - mean).square().sum(mixed, keepdim) / degrees_of_freedom
    result = result.to(x.dtype)
    if not keepdim:
        mean = mean.squeeze(mixed)
    return result, mean.to(x.dtype)


@rule("amax amin max min any all logsumexp norm linalg_vector_norm linalg_norm")
def in_two_stages(op: Op) -> object:
    """Reduces each shard, and then the gathered results of all ranks."""
    x = op.args[0]
    dim_position = 2 if "norm" in op.name else 1
    dims = op.get(dim_position, "dim")
    if isinstance(dims, Tensor) or "other" in op.kwargs:  # the overload `max(x, other)`
        return pointwise(op)
    if not is_split(x) or not _are_valid_dims(x, dims):
        return NotImplemented
    mixed = axes_of(x, dims)
    if not _crosses_ranks(x, mixed):
        return along(op, mixed)
    reduce = _repeatable_reduction(op, x, dims)
    if reduce is not None:
        x = _split_for_reduction(op.call, x, mixed)
    if reduce is None or 0 in x.placement.layout.counts:  # an empty shard has no maximum
        labels = label_axes(x, mixed)
        return run_on_shards(op, op.run, op.args[:1], [labels], labels)

    one_per_rank = op.call.blocks(op.call.group.size)
    partial = from_local(op.call, reduce(x.local, mixed, True), (x.axes[-1],), one_per_rank)
    keepdim = bool(op.get(dim_position + 1, "keepdim"))
    return reduce(full_tensor(partial), mixed, keepdim)


def _repeatable_reduction(op: Op, x: Tensor, dims: object) -> _Reduction | None:
    """Returns a function that computes `op` when applied in two stages, if there is one."""
    if "norm" in op.name:
        return _repeatable_norm(op, x, dims)
    if op.name == "logsumexp" and x.requires_grad:
        return None
    if op.name in ("any", "all", "logsumexp"):
        reduction: _Reduction = getattr(torch, op.name)
        return reduction

    # Equal extremes share their gradient, so they must meet on one rank.
    if x.requires_grad and torch.is_grad_enabled():
        return None
    returns_indices = op.name in ("max", "min") and dims is not None
    if returns_indices:
        return None
    return torch.amax if "max" in op.name else torch.amin


def _repeatable_norm(op: Op, x: Tensor, dims: object) -> _Reduction | None:
    """Returns the p-norm that `op` computes, if any. It is the p-norm of the shards' p-norms."""
    if op.name == "norm":
        order = op.get(1, "p")
        dtype = op.get(5, "dtype")
    else:
        order = op.get(1, "ord")
        dtype = op.get(4, "dtype")
    is_matrix_norm = op.name == "linalg_norm" and len(axes_of(x, dims)) > 1 and order is not None
    if order in (None, "fro"):
        order = 2
    if is_matrix_norm or isinstance(order, str) or not 1 <= order < math.inf:
        return None
    if dtype is not None or x.itemsize < 4:  # half precision would be rounded twice
        return None
    return lambda y, axes, keepdim: torch.linalg.vector_norm(y, order, axes, keepdim)
