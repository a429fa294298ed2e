"""Loss functions: each rank computes the terms of its tokens, and the ranks add them up."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._compat import in_checkpoint
from seqsync.torch._sharded import head
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import run_on_shards
from seqsync.torch._sharded.rules.reductions import total
from seqsync.torch._sharded.tensor import full_tensor, is_split
from seqsync.torch._transport.memory import upload


def _unreduced(op: Op) -> tuple[Op, str] | None:
    """The same call with reduction="none", and its own reduction."""
    how, kwargs = op.kwargs.get("reduction"), op.kwargs
    if op.func is not getattr(F, op.name) or len(op.args) != 2:
        return None
    if kwargs.get("size_average") is not None or kwargs.get("reduce") is not None:
        return None
    if how not in ("none", "sum", "mean", *["batchmean"] * (op.name == "kl_div")):
        return None
    return Op(op.name, op.func, op.args, {**kwargs, "reduction": "none"}, op.call), how


@rule(
    """mse_loss l1_loss smooth_l1_loss huber_loss kl_div binary_cross_entropy
    binary_cross_entropy_with_logits"""
)
def elementwise(op: Op) -> Any:
    if (found := _unreduced(op)) is None or op.args[0].shape != op.args[1].shape:
        return NotImplemented
    (inner, how), tensors = found, op.tensors()
    if op.kwargs.get("weight") is not None and not op.name.startswith("binary"):
        return NotImplemented
    labels = [range(-x.ndim, 0) for x in tensors]
    each = run_on_shards(op, inner.run_on, tensors, labels, max(labels, key=len))
    if each is NotImplemented or how == "none":
        return each
    return each.mean() if how == "mean" else each.sum() / (1 if how == "sum" else len(each))


@rule("cross_entropy nll_loss")
def cross_entropy(op: Op) -> Any:
    if (found := _unreduced(op)) is None or op.args[0].ndim < 2:
        return NotImplemented
    (inner, how), (x, target), weight = found, op.args, op.kwargs.get("weight")
    classes = [0, None, *range(2, x.ndim)]
    rows = [label for label in classes if label is not None]
    is_soft = target.shape == x.shape
    if not is_soft and target.shape != x.shape[:1] + x.shape[2:]:
        return NotImplemented

    func, options = op.func, {name: full_tensor(value) for name, value in inner.kwargs.items()}

    def run(*parts: Tensor) -> Any:  # the backward kernel demands contiguous tensors
        return func(*(part.contiguous() for part in parts), **options)

    if is_split(x) and x.head and x.ndim == 2 and not (is_soft or in_checkpoint()):
        each = head.reduce(x, run, target)
    else:
        each = run_on_shards(op, run, [x, target], [classes, classes if is_soft else rows], rows)
    if each is NotImplemented or how == "none":
        return each
    if is_soft:
        return each.mean() if how == "mean" else each.sum()
    target = full_tensor(target)
    counts = target != op.kwargs["ignore_index"]
    ignores_padding = is_split(each) and each.ndim == len(each.axes)
    if ignores_padding and each.placement.skips_padding:
        ignores_padding = not counts.flatten()[upload(each.placement.skipped, counts.device)].any()
    if ignores_padding:
        result = total(op.call, each.local, [*range(each.ndim)])
    else:
        result = each.sum()
    if how == "mean":
        result = result / (
            counts.count_nonzero() if weight is None else full_tensor(weight)[target[counts]].sum()
        )
    return result.to(each.dtype)
