"""Runs a fused loss that returns the sum or the mean over its rows.

Shards differ in their numbers of labels, so the mean of each rank gets a weight:

    loss = sum over ranks of (local mean * local labels / all labels)

Asking the kernel for a sum would be simpler, but overflows in float16, and some have no such mode.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.kernels.gradients import Gradients
from seqsync.torch._sharded.kernels.pattern import SUMMED, UNCHANGED, KernelCall
from seqsync.torch._sharded.kernels.run import begin_split, wrap_results
from seqsync.torch._sharded.kernels.split import KernelSplit, choose_split
from seqsync.torch._transport.memory import upcast, upload


def split_rows(kernel: KernelCall, is_counted: Tensor) -> KernelSplit:
    """Returns a split that skips none of the rows that count, or raises `Declined`."""
    begin_split(kernel)
    split = choose_split(kernel, "it has fewer rows than there are ranks")
    placement = split.choice.placement
    if placement.skips_padding and is_counted[upload(placement.skipped, is_counted.device)].any():
        return split.with_padding(kernel.op.call)
    return split


def local_rows(x: Tensor, split: KernelSplit) -> Tensor:
    """Returns this rank's rows of the plain tensor `x`."""
    return moves.take(x, (0,), split.choice.placement)


def local_reduction(reduction: str, weights: Tensor, split: KernelSplit) -> tuple[str, float]:
    """Returns the reduction for this rank's kernel, and the share of its result in the loss.

    A mean divides by the sum of `weights`, which has one for each row.
    """
    if reduction == "sum":
        return reduction, 1.0
    sums = [x.sum(dtype=torch.float64) for x in (local_rows(weights, split), weights)]
    local, total = torch.stack(sums).tolist()
    if not total:  # each rank gets the kernel's answer for no labels, which is 0 or NaN
        return reduction, 1.0
    if not local:  # a mean would divide by zero, but the rank must join the backward pass
        return "sum", 1 / total
    return reduction, local / total


def add_shares(kernel: KernelCall, split: KernelSplit, result: Any, share: float) -> Any:
    """Like `wrap_results`, but this rank's summed results count `share` times. Collective."""
    if isinstance(result, Tensor):
        return add_shares(kernel, split, (result,), share)[0]
    call = kernel.op.call
    _protect_retained_graph(result[0], share, call.group.size)
    results = list(result)
    for index, local in enumerate(result[: len(kernel.results)]):
        if kernel.results[index] == SUMMED and local is not None:
            results[index] = moves.add_up(call, upcast(local) * share).to(local.dtype)
            kernel.results[index] = UNCHANGED
    return wrap_results(kernel, split, tuple(results))


def _protect_retained_graph(loss: Tensor, share: float, ranks: int) -> None:
    """Gives the kernel the gradient of one process, in a backward pass with `retain_graph`.

    Fused losses compute their gradients in the forward pass, and later scale them in place. So a
    second backward pass is right only if the first had a gradient of 1. Ours has another factor,
    which then goes to copies of the kernel's results instead.
    """
    if loss.grad_fn is None:
        return
    # It is rounded as the gradient will be, so that their quotient is exactly 1.
    factor = (torch.full_like(upcast(loss), ranks) * share).to(loss.dtype)

    def remove_factor(grads: Gradients) -> Gradients:
        if not compat.may_retain_graph():
            return grads
        return tuple(None if grad is None else (grad / factor).to(grad.dtype) for grad in grads)

    def restore_factor(grads: Gradients, _: Gradients) -> Gradients:
        if not compat.may_retain_graph():
            return grads
        return tuple(None if grad is None else grad * factor for grad in grads)

    loss.grad_fn.register_prehook(remove_factor)
    loss.grad_fn.register_hook(restore_factor)
