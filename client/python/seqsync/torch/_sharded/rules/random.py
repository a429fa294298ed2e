"""Random operators. Every rank draws the numbers of one process, and keeps its part of them."""

from __future__ import annotations

import contextlib
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._core import streams
from seqsync.torch._sharded import geometry
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.tensor import from_local, is_split, to_local

DRAWN_MAX = 1 << 24  # elements of a dropout mask; of a larger one, each rank draws only its part


def own_stream(call: SplitCall, device: torch.device) -> contextlib.AbstractContextManager[Any]:
    """A stream for this rank alone. The common one advances by one number on every rank."""
    return streams.seeded(device, int(torch.randint(1 << 62, (), device="cpu")), call.group.rank)


def _like(x: Tensor) -> Tensor:
    strides = geometry.compact(x.shape, x.stride()) or geometry.dense(x.shape)
    return torch.empty_strided(x.shape, strides, dtype=x.dtype, device=x.device)


@rule("dropout dropout_", "pointwise")
def dropout(op: Op) -> Any:
    x, p = op.args[0], op.get(1, "p", 0.5)
    if not is_split(x) or not 0 <= p <= 1:
        return NotImplemented
    if not (p and op.get(2, "training", op.kwargs.get("train", True))):
        return x
    if x.numel() > DRAWN_MAX:
        with own_stream(op.call, x.device):
            local = F.dropout(x.local, p, inplace=op.writes)
    else:
        keep = to_local(F.dropout(_like(x).fill_(1), p), x.axes, x.placement).clone()
        local = x.local.mul_(keep) if op.writes else x.local * keep
    return x if op.writes else from_local(op.call, local, x.axes, x.placement)


@rule("dropout1d dropout2d dropout3d", "pointwise")
def channel_dropout(op: Op) -> Any:
    x = op.args[0]
    if not is_split(x) or op.writes or x.ndim != int(op.name[-2]) + 2:
        return NotImplemented
    ones = x.local.new_ones(*x.shape[:2], *[1] * (x.ndim - 2))
    return x if (keep := op.run(ones)) is ones else x * keep


@rule("rand_like randn_like randint_like", "own")
def noise(op: Op) -> Any:
    return op.run(_like(op.args[0])) if is_split(op.args[0]) else NotImplemented


@rule("normal_ uniform_ exponential_ random_")
def fill_with_noise(op: Op) -> Any:
    x = op.args[0]
    x.local.copy_(to_local(op.run(geometry.stand_in(x)), x.axes, x.placement))
    return x
