"""Concatenation and padding."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded import geometry, moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Placement, Split
from seqsync.torch._sharded.rules.labels import axes_of, run_on_shards
from seqsync.torch._sharded.rules.rows import sliced
from seqsync.torch._sharded.rules.shapes import one_axis
from seqsync.torch._sharded.tensor import (
    Sharded,
    from_local,
    is_split,
    to_local,
)
from seqsync.torch._transport.memory import upload


@rule("cat concat concatenate stack", "copy")
def cat(op: Op) -> Any:
    tensors, dim, call = list(op.args[0]), op.get(1, "dim", 0), op.call
    if op.name == "stack":
        if len({x.shape for x in tensors}) > 1 or not any(map(is_split, tensors)):
            return NotImplemented
        tensors = [x.unsqueeze(dim) for x in tensors]
    x = max(filter(is_split, tensors), key=lambda x: x.numel(), default=None)
    if x is None or len(axes := axes_of(x, dim)) > 1 or not -x.ndim <= dim < x.ndim:
        return NotImplemented
    # PyTorch skips an empty tensor with one axis, such as a new cache.
    tensors = [y for y in tensors if y.shape != (0,) or y.dtype != x.dtype or x.ndim == 1]
    (dim,) = axes
    if len({(y.ndim, y.shape[:dim], y.shape[dim + 1 :]) for y in tensors}) > 1:
        return NotImplemented
    if dim not in x.axes:
        labels = [None if axis == dim else axis for axis in range(x.ndim)]
        return run_on_shards(
            op, lambda *y: torch.cat(y, dim), tensors, [labels] * len(tensors), labels
        )
    if x.axes[1:] == (dim,) and not any(is_split(y) and y.placement.skips_padding for y in tensors):
        return _cat_by_sample(call, tensors, x)
    placements = tuple(
        y.placement if is_split(y) and y.axes == (dim,) else call.blocks(y.shape[dim])
        for y in tensors
    )
    if len(placements) == 1:
        placement = placements[0]
    else:
        placement = call.memo(
            placements, lambda: call.placement(torch.cat([each.ranks for each in placements]))
        )
    parts = [to_local(y, (dim,), each) for y, each in zip(tensors, placements, strict=True)]
    return from_local(call, torch.cat(parts, dim), (dim,), placement)


def _cat_by_sample(call: SplitCall, tensors: list[Tensor], x: Sharded) -> Sharded:
    """Along the tokens, where `x` has samples and tokens split together. Tokens keep their rank,
    and those of other operands go where their sample begins."""
    axes, dim = x.axes, x.axes[1]

    def placement_of(y: Tensor) -> Placement:
        if is_split(y) and y.axes in (axes, axes[:1]):
            return moves.widen(call, Split(y.axes, y.placement), axes, y.shape)
        first = x.placement.ranks[:, :1].expand(-1, y.shape[dim])
        return call.memo(("beside", x.placement, y.shape[dim]), lambda: call.placement(first))

    def plan() -> tuple[Placement, Tensor]:
        samples = torch.cat([each.coordinates[0] for each in placements])
        ranks = torch.cat([each.ranks for each in placements], 1)
        return call.placement(ranks), samples.argsort(stable=True)

    tensors = [y for y in tensors if y.shape[dim]]
    placements = tuple(map(placement_of, tensors))
    placement, order = call.memo(("by sample", placements), plan)
    parts = [to_local(y, axes, each) for y, each in zip(tensors, placements, strict=True)]
    return from_local(
        call, torch.cat(parts, dim).index_select(dim, upload(order, x.device)), axes, placement
    )


@rule("pad constant_pad_nd", "copy")
def pad(op: Op) -> Any:
    x, call, widths = op.args[0], op.call, [int(width) for width in op.get(1, "pad")]
    mode = op.get(2, "mode", "constant") if op.name == "pad" else "constant"
    value = op.get(2 + (op.name == "pad"), "value")
    if not is_split(x) or len(widths) % 2 or len(widths) > 2 * x.ndim:
        return NotImplemented
    at = {x.ndim - 1 - i // 2: i for i in range(0, len(widths), 2) if any(widths[i : i + 2])}
    if not at.keys() & x.axes and (mode == "constant" or min(x.placement.layout.counts)):
        if mode == "constant" or x.axes[-1] < x.ndim - len(widths) // 2:
            return from_local(call, op.run(x.local), x.axes, x.placement)
    if mode != "constant":
        return _pad_with_values(op, x, widths, mode)
    x = one_axis(call, x)
    (axis,), i = x.axes, at.get(x.axes[0], len(widths))
    left, right = widths[i : i + 2] or (0, 0)
    if x.shape[axis] + min(left, 0) + min(right, 0) <= 0:
        return NotImplemented
    x = sliced(call, x, axis, slice(max(-left, 0), x.shape[axis] + min(right, 0)))
    left, right, ranks = max(left, 0), max(right, 0), x.placement.ranks

    def padded() -> tuple[Placement, list[bool]]:
        first, last = ranks[:1].clamp(min=0), ranks[-1:].clamp(min=0)
        placement = call.placement(torch.cat([first.expand(left), ranks, last.expand(right)]))
        return placement, [int(end) == call.group.rank for end in (first, last)]

    placement, (is_first, is_last) = call.memo(("pad", x.placement, left, right), padded)
    widths[i : i + 2] = [left * is_first, right * is_last][: len(widths) - i]
    return from_local(call, F.pad(x.local, widths, value=value), x.axes, placement)


def _pad_with_values(op: Op, x: Tensor, widths: list[int], mode: str) -> Any:
    """Reflection, replication and wrapping around repeat rows, which stay on their ranks."""
    if min(widths) < 0 or not geometry.results(F.pad, (x, widths, mode), {}):
        return NotImplemented
    for i in range(0, len(widths), 2):
        axis = x.ndim - 1 - i // 2
        line = torch.arange(x.shape[axis], dtype=torch.float64, device="cpu")[None, None]
        x = x.index_select(axis, F.pad(line, widths[i : i + 2], mode)[0, 0].long().to(x.device))
    return x
