"""Reduces the classes of deferred logits, one block of rows at a time.

These rules run above autograd, whose own gradient of a reduction would be as large as the logits.
Each takes PyTorch's arguments after the function and the logits. It returns `NotImplemented` for
those that it does not serve, and for invalid ones, which then get PyTorch's error.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._internals import compat
from seqsync.torch._sharded.kernels import row_losses
from seqsync.torch._sharded.logits import ctc
from seqsync.torch._split.outputs.logits.rules import fits, may_defer, term_of
from seqsync.torch._split.outputs.logits.tensor import TermTensor, is_deferred, reduce
from seqsync.torch._split.outputs.logits.terms import row_shape

Function = Callable[..., Any]
Dims = int | Sequence[int] | None

_signature = functools.lru_cache(16)(inspect.signature)


def apply(function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Returns the result of `function` without computing all logits, or else `NotImplemented`."""
    rule = _RULES.get(function)
    if rule is None:
        return NotImplemented
    kwargs = {"dim" if key == "axis" else key: value for key, value in kwargs.items()}
    if not args and "input" in kwargs:
        args = [kwargs.pop("input")]
    try:
        _signature(rule).bind(function, *args, **kwargs)
    except TypeError:
        return NotImplemented
    return rule(function, *args, **kwargs) if _may_reduce(args[0]) else NotImplemented


def apply_kernel(function: type, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Likewise for an autograd function. The user's own kernel gets each block."""
    x: TermTensor = args[0]
    loss = row_losses.find(function, args, kwargs) if _may_reduce(x) else None
    if loss is None or loss.logits is not x or x.term.axis != x.ndim - 1:
        return NotImplemented
    if not all(fits(column, x) for column in loss.columns):
        return NotImplemented
    on_rows = loss.on_rows

    def on_block(rows: Tensor, *columns: Tensor) -> list[Tensor]:
        return [y[:, None] for y in on_rows(rows, *(column[:, 0] for column in columns))]

    results = reduce(on_block, x, *(column[..., None] for column in loss.columns))
    return loss.results([y.squeeze(-1) for y in results])


def _may_reduce(x: object) -> bool:
    # A checkpoint must save the same tensors twice, and the logits may be computed in between.
    return is_deferred(x) and may_defer() and not compat.in_checkpoint()


def _axes(x: Tensor, dim: Dims) -> list[int]:
    """Returns the axes that a reduction over `dim` removes, or none if `dim` is invalid."""
    dims = [dim] if isinstance(dim, int) else dim or range(x.ndim)
    if not isinstance(dims, Sequence) or not all(i in range(-x.ndim, x.ndim) for i in dims):
        return []
    return [i % x.ndim for i in dims]


def _wide(dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which partial sums are added."""
    return torch.promote_types(dtype, torch.float32) if dtype.is_floating_point else dtype


def _sum(
    function: Function,
    x: TermTensor,
    dim: Dims = None,
    keepdim: bool = False,
    *,
    dtype: torch.dtype | None = None,
) -> Any:
    """Runs `sum` or `mean` in blocks of rows."""
    axes = _axes(x, dim)
    if x.term.axis not in axes:
        return NotImplemented
    result_type = function(x.new_zeros(1), dtype=dtype).dtype  # autocast has a say
    (sums,) = reduce(lambda rows: [rows.sum(1, True, dtype=_wide(result_type))], x)
    total = sums.sum(axes, keepdim)
    if function.__name__ == "mean":
        total = total / math.prod(x.shape[i] for i in axes)
    return total.to(result_type)


def _over_classes(
    function: Function, x: TermTensor, dim: Dims = None, keepdim: bool = False
) -> Any:
    """Runs `logsumexp`, `argmax`, `max` or a similar function in blocks of rows."""
    if dim is None and function.__name__ in ("any", "all", "max", "min", "amax", "amin"):
        return _over_everything(function, x) if not keepdim else NotImplemented
    if dim is None or isinstance(dim, Tensor) or _axes(x, dim) != [x.term.axis]:
        return NotImplemented
    results = reduce(lambda rows: compat.tree_leaves(function(rows, 1, True)), x)
    results = results if keepdim else [each.squeeze(x.term.axis) for each in results]
    if len(results) == 1:
        return results[0]
    return getattr(torch.return_types, function.__name__)(results)


def _over_everything(function: Function, x: TermTensor) -> Any:
    if x.requires_grad and torch.is_grad_enabled():  # equal maxima share the gradient evenly
        return NotImplemented
    partial, *_ = reduce(lambda rows: compat.tree_leaves(function(rows, 1, True)), x)
    return function(partial)


def _topk(
    function: Function,
    x: TermTensor,
    k: int,
    dim: int = -1,
    largest: bool = True,
    sorted: bool = True,
) -> Any:
    if _axes(x, dim) != [x.term.axis]:
        return NotImplemented
    values, indices = reduce(lambda rows: rows.topk(k, 1, largest, sorted), x)
    return torch.return_types.topk((values, indices))


def _gather(function: Function, x: TermTensor, dim: int, index: Tensor) -> Any:
    axis = x.term.axis
    if _axes(x, dim) != [axis] or index.ndim != x.ndim or not fits(index, x):
        return NotImplemented
    if row_shape(index.shape, axis) != row_shape(x.shape, axis):
        return NotImplemented
    return reduce(lambda rows, wanted: [rows.gather(1, wanted)], x, index)[0]


def _take_along_dim(
    function: Function, x: TermTensor, indices: Tensor, dim: int | None = None
) -> Any:
    if dim is None:
        return NotImplemented
    return _gather(function, x, dim, indices.where(indices >= 0, indices + x.shape[dim]))


def _getitem(function: Function, x: TermTensor, index: object) -> Any:
    """Serves `x[rows, labels]`, which is a gather."""
    if not isinstance(index, tuple) or len(index) != x.ndim or x.term.axis != x.ndim - 1:
        return NotImplemented
    if x.ndim < 2 or not all(type(i) is Tensor and i.dtype == torch.int64 for i in index):
        return NotImplemented
    *positions, labels = torch.broadcast_tensors(*(i.to(x.device) for i in index))
    if labels.ndim == 0:
        return NotImplemented
    return x[tuple(positions)].take_along_dim(labels[..., None], -1).squeeze(-1)


def _class_loss(
    function: Function,
    x: TermTensor,
    target: Tensor,
    weight: Tensor | None = None,
    size_average: bool | None = None,
    ignore_index: int = -100,
    reduce: bool | None = None,
    reduction: str = "mean",
    **smoothing: float,
) -> Any:
    """Runs `cross_entropy` or `nll_loss` in blocks of rows."""
    has_probabilities = target.shape == x.shape
    if (size_average, reduce) != (None, None) or reduction not in ("none", "sum", "mean"):
        return NotImplemented
    if x.term.axis != min(1, x.ndim - 1) or not fits(target, x):
        return NotImplemented
    if not has_probabilities and target.shape != row_shape(x.shape, x.term.axis):
        return NotImplemented
    if weight is not None and weight.requires_grad:
        return NotImplemented
    weight = None if weight is None else weight.clone()
    loss = functools.partial(
        function, weight=weight, ignore_index=ignore_index, reduction="none", **smoothing
    )
    losses = _loss_of_each_row(loss, x, target)
    if reduction == "none":
        return losses
    total = losses.sum(dtype=_wide(losses.dtype))
    if reduction == "mean":
        count = losses.numel() if has_probabilities else _total_weight(target, weight, ignore_index)
        total = total / count
    return total.to(losses.dtype)


def _loss_of_each_row(loss: Function, x: TermTensor, target: Tensor) -> Tensor:
    axis = x.term.axis
    if target.shape == x.shape:
        (losses,) = reduce(lambda rows, wanted: [loss(rows, wanted)[:, None]], x, target)
    else:
        column = target.unsqueeze(axis)
        (losses,) = reduce(lambda rows, labels: [loss(rows, labels[:, 0])[:, None]], x, column)
    return losses.squeeze(axis)


def _total_weight(labels: Tensor, weight: Tensor | None, ignore_index: int) -> Tensor:
    labels = labels.long()
    counts = labels != ignore_index
    if weight is None:
        return counts.sum()
    return weight[labels * counts].where(counts, 0).sum(dtype=_wide(weight.dtype))


def _kl_div(
    function: Function,
    x: TermTensor,
    target: Tensor,
    size_average: bool | None = None,
    reduce: bool | None = None,
    reduction: str = "mean",
    log_target: bool = False,
) -> Any:
    if (size_average, reduce) != (None, None):
        return NotImplemented
    if reduction not in ("none", "sum", "mean", "batchmean"):
        return NotImplemented
    if type(target) is Tensor and target.shape == x.shape and not target.requires_grad:
        # This defers the part that depends on the target alone.
        term = term_of(target, x, is_saved=x.requires_grad and torch.is_grad_enabled())
        target = x.of(term, torch.empty_like(target, device="meta"), target.device)
    losses = torch.kl_div(x, target, 0, log_target=log_target)  # 0 stands for "none"
    if reduction == "none":
        return losses
    if reduction == "mean":
        return losses.mean()
    return losses.sum() / (len(x) if reduction == "batchmean" else 1)


def _ctc_loss(function: Function, x: TermTensor, *rest: Any, **options: Any) -> Any:
    if x.term.axis != x.ndim - 1:
        return NotImplemented

    def map_rows(merge: Function, samples: Tensor) -> Tensor:
        return reduce(lambda rows, own: [merge(rows, own[:, 0])], x, samples[..., None])[0]

    return ctc.loss(map_rows, function, x, *rest, **options)


def _both_forms(names: str, rule: Function) -> dict[Function, Function]:
    return {getattr(owner, name): rule for name in names.split() for owner in (torch, Tensor)}


_RULES: dict[Function, Function] = {
    **_both_forms("sum mean", _sum),
    **_both_forms("logsumexp argmax argmin max min amax amin any all", _over_classes),
    **_both_forms("topk", _topk),
    **_both_forms("gather", _gather),
    **_both_forms("take_along_dim", _take_along_dim),
    Tensor.__getitem__: _getitem,
    F.cross_entropy: _class_loss,
    F.nll_loss: _class_loss,
    F.kl_div: _kl_div,
    F.ctc_loss: _ctc_loss,
    torch.ctc_loss: _ctc_loss,
}
