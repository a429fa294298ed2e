"""Random operators. Every rank draws the numbers of one process, and keeps its shard of them.

The generators of all ranks so stay in step. The exception is a dropout mask that is too large to
draw whole, or to draw alike on unlike GPUs: its numbers differ from those of one process.
"""

from __future__ import annotations

import contextlib

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._core import streams
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import SplitTensor, from_local, is_split, to_local

DRAWN_MAX = 1 << 24  # elements of a dropout mask; of a larger one, each rank draws only its shard


def per_rank_stream(
    call: SplitCall, device: torch.device, cause: str
) -> contextlib.AbstractContextManager[object]:
    """Returns a context in which each rank draws different random numbers.

    Its seed comes from the common generator of `device`, which advances alike on every rank.
    """
    call.runtime.dropout.note_other_masks(cause)
    return streams.seeded(device, streams.draw_seed(device), call.group.rank)


def _empty_whole(x: Tensor) -> Tensor:
    """Returns `empty_like(x)` as in one process, whose strides decide the order of the numbers."""
    strides = geometry.compact(x.shape, x.stride()) or geometry.dense(x.shape)
    return torch.empty_strided(x.shape, strides, dtype=x.dtype, device=x.device)


@rule("dropout dropout_", "pointwise")
def dropout(op: Op) -> object:
    """Multiplies the shard by its rows of the whole mask, which it draws as one process does."""
    x = op.args[0]
    p = op.get(1, "p", 0.5)
    if not is_split(x) or not 0 <= p <= 1:
        return NotImplemented
    is_training = op.get(2, "training", op.kwargs.get("train", True))
    if not p or not is_training:
        return x
    if not _is_drawn_whole(op.call, x):
        with (
            streams.as_dropout(x.device, x.numel(), p),
            per_rank_stream(op.call, x.device, "dropout on a large tensor"),
        ):
            local = F.dropout(x.local, p, inplace=op.writes)
    elif x.device.type == "cuda" and not op.writes and p < 1:
        # Only here PyTorch takes its fused kernel, which draws other masks and scales in float32.
        _, is_kept = torch.native_dropout(_empty_whole(x), p, True)
        local = x.local * _own_rows(is_kept, x) * (1 / (1 - p))
    else:
        scales = _own_rows(F.dropout(_empty_whole(x).fill_(1), p, inplace=True), x)
        local = x.local.mul_(scales) if op.writes else x.local * scales
    return x if op.writes else from_local(op.call, local, x.axes, x.placement)


def _is_drawn_whole(call: SplitCall, x: Tensor) -> bool:
    if call.unlike_gpus and x.numel() > call.unlike_gpus.elements:
        return False
    return x.numel() <= DRAWN_MAX or call.options.needs_plain_masks


def _own_rows(mask: Tensor, x: SplitTensor) -> Tensor:
    """Returns a copy, since a view would keep the whole mask alive until the backward pass."""
    rows: Tensor = to_local(mask, x.axes, x.placement)
    return rows.clone()


@rule("dropout1d dropout2d dropout3d", "pointwise")
def channel_dropout(op: Op) -> object:
    """The mask has one number for each sample and channel, so every rank draws all of it."""
    x = op.args[0]
    spatial_ndim = int(op.name[-2])
    if not is_split(x) or op.writes or x.ndim != spatial_ndim + 2:
        return NotImplemented
    ones = x.local.new_ones(x.shape[:2] + (1,) * spatial_ndim)
    mask = op.run(ones)
    if mask is ones:  # dropout is off
        return x
    return x * mask


@rule("gumbel_softmax")
def gumbel_softmax(op: Op) -> object:
    """Takes the steps of PyTorch's function, each of which has a rule."""
    x = op.args[0]
    if not is_split(x):
        return NotImplemented
    dim = op.kwargs["dim"]
    noise = torch.empty(x.shape, dtype=x.dtype, device=x.device).exponential_()
    gumbels = from_local(op.call, -_own_rows(noise, x).log(), x.axes, x.placement)
    soft = ((x + gumbels) / op.kwargs["tau"]).softmax(dim)
    if not op.kwargs["hard"]:
        return soft
    hard = torch.zeros_like(soft).scatter(dim, soft.argmax(dim, keepdim=True), 1.0)
    return hard - soft.detach() + soft


@rule("rand_like randn_like randint_like", "own")
def noise(op: Op) -> object:
    """Returns whole noise without gathering the operand, whose values do not matter."""
    x = op.args[0]
    return op.run(_empty_whole(x)) if is_split(x) else NotImplemented


@rule("normal_ uniform_ exponential_ random_ bernoulli_ cauchy_ geometric_ log_normal_")
def fill_with_noise(op: Op) -> object:
    """Fills a whole tensor that has the strides of the operand, and copies this rank's rows."""
    x = op.args[0]
    x.local.copy_(to_local(op.run(geometry.stand_in(x)), x.axes, x.placement))
    return x
