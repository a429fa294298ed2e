"""Operators that lengthen an axis: concatenation and padding.

Along a split axis, rows stay on their ranks, and the placements are joined like the tensors. If `x`
is on the ranks 0 0 1 1 and `y` on the ranks 0 1:

    torch.cat([x, y])    is on the ranks 0 0 1 1 0 1
    F.pad(x, (1, 2))     is on the ranks 0 0 0 1 1 1 1
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan.runs import Runs, as_array, offsets_of
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Placement, basis_of_parts
from seqsync.torch._sharded.rules.labels import Choice, Labels, axes_of, choice_for, run_with_choice
from seqsync.torch._sharded.rules.rows import sliced
from seqsync.torch._sharded.rules.shapes import one_axis
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    from_local,
    is_split,
    split_of,
    to_local,
)
from seqsync.torch._transport.memory import upload


@rule("stack", "copy")
def stack(op: Op) -> object:
    """Concatenates the operands along a new axis."""
    tensors = list(op.args[0])
    dim = op.get(1, "dim", 0)
    if any(x.shape != tensors[0].shape for x in tensors) or not any(map(is_split, tensors)):
        return NotImplemented
    return _concatenate(op, [x.unsqueeze(dim) for x in tensors], dim)


@rule("cat concat concatenate", "copy")
def cat(op: Op) -> object:
    return _concatenate(op, list(op.args[0]), op.get(1, "dim", 0))


@rule("vstack row_stack hstack column_stack dstack", "copy")
def cat_along_fixed_axis(op: Op) -> object:
    """Declines operands to which PyTorch would first add an axis."""
    tensors = list(op.args[0])
    ndim = min(x.ndim for x in tensors)
    if op.name == "hstack" and ndim == 1:
        return _concatenate(op, tensors, 0)
    dim = {"hstack": 1, "column_stack": 1, "dstack": 2}.get(op.name, 0)
    return _concatenate(op, tensors, dim) if ndim > max(dim, 1) else NotImplemented


def _concatenate(op: Op, tensors: list[Tensor], dim: int) -> object:
    """Joins `tensors` in the way that suits the largest split one, or declines."""
    split_tensors = filter(is_split, tensors)
    largest = max(split_tensors, key=lambda x: x.numel(), default=None)
    if largest is None:
        return NotImplemented
    axes = axes_of(largest, dim)
    if len(axes) > 1 or not -largest.ndim <= dim < largest.ndim:
        return NotImplemented
    (dim,) = axes
    if largest.ndim != 1:
        # PyTorch skips an empty tensor with one axis, such as a new cache.
        tensors = [x for x in tensors if x.shape != (0,) or x.dtype != largest.dtype]
    other_sizes = [(x.ndim, x.shape[:dim], x.shape[dim + 1 :]) for x in tensors]
    if any(sizes != other_sizes[0] for sizes in other_sizes):
        return NotImplemented

    if dim not in largest.axes:
        return _cat_along_whole_axis(op, tensors, dim)
    is_second_split_axis = largest.axes[1:] == (dim,)
    if is_second_split_axis and not any(map(_skips_padding, tensors)):
        return _cat_by_sample(op.call, tensors, largest)
    return _cat_along_split_axis(op.call, tensors, dim)


def _skips_padding(x: Tensor) -> bool:
    return is_split(x) and x.placement.skips_padding


def _cat_along_whole_axis(op: Op, tensors: list[Tensor], dim: int) -> object:
    """Splits all operands alike along other axes than `dim`, and joins their shards."""
    labels = [None if axis == dim else axis for axis in range(tensors[0].ndim)]
    choice = choice_for(op, tensors, [labels] * len(tensors), labels)
    if choice is None:
        return NotImplemented
    if op.name == "stack" or len(tensors) < len(op.args[0]):  # these are not its own operands
        return _cat_shards(op, dim, labels, choice, tensors)
    return op.decide(_cat_shards, dim, labels, choice)


def _cat_shards(
    op: Op, dim: int, labels: Labels, choice: Choice, tensors: Sequence[Tensor] = ()
) -> object:
    """Joins the shards of `tensors`, which by default are the operands."""
    tensors = tensors or op.args[0]
    all_labels = [labels] * len(tensors)
    return run_with_choice(
        op.call, lambda *shards: torch.cat(shards, dim), tensors, all_labels, [labels], choice
    )


def _cat_along_split_axis(call: SplitCall, tensors: list[Tensor], dim: int) -> Sharded:
    """Operands that are split along `dim` keep their placement. Others are cut into blocks."""
    axes = (dim,)

    def placement_of(x: Tensor) -> Placement:
        return x.placement if is_split(x) and x.axes == axes else call.blocks(x.shape[dim])

    placements = tuple(map(placement_of, tensors))

    def plan() -> Placement:
        ranks = Runs.cat([placement.runs for placement in placements])
        return call.placement(ranks, basis_of_parts(*placements))

    joined = placements[0] if len(placements) == 1 else call.table(("cat", *placements), plan)
    shards = [
        to_local(x, axes, placement) for x, placement in zip(tensors, placements, strict=True)
    ]
    return from_local(call, torch.cat(shards, dim), axes, joined)


def _cat_by_sample(call: SplitCall, tensors: list[Tensor], largest: SplitTensor) -> Sharded:
    """Joins along the tokens, where `largest` has its samples and tokens split together.

    Tokens keep their rank. Those of operands with another split go where their sample begins.
    """
    axes = largest.axes
    sample_axis, token_axis = axes
    samples, tokens = largest.placement.shape

    def placement_of(x: Tensor) -> Placement:
        if is_split(x) and x.axes in (axes, (sample_axis,)):
            return moves.widen(call, split_of(x), axes, x.shape)
        length = x.shape[token_axis]

        def beside() -> Placement:
            ranks = largest.placement.runs.slice(0, samples * tokens, tokens).stretch(length)
            return call.placement(ranks, shape=(samples, length))

        return call.table(("beside", largest.placement, length), beside)

    tensors = [x for x in tensors if x.shape[token_axis]]
    placements = tuple(map(placement_of, tensors))

    def plan() -> tuple[Placement, Tensor]:
        lengths = as_array([placement.shape[1] for placement in placements])
        # Where each sample of each operand begins, if the operands lie end to end.
        first = samples * offsets_of(lengths) + np.outer(np.arange(samples), lengths)
        ranks = Runs.cat([placement.runs for placement in placements])
        ranks = ranks.take(first.ravel(), np.tile(lengths, samples))
        joined = call.placement(ranks, basis_of_parts(*placements), (samples, int(lengths.sum())))
        sample_of_row = torch.cat([placement.coordinates[0] for placement in placements])
        return joined, joined.meter.tensor(as_array(sample_of_row).argsort(kind="stable"))

    joined, order = call.table(("by sample", *placements), plan)
    shards = [
        to_local(x, axes, placement) for x, placement in zip(tensors, placements, strict=True)
    ]
    # The joined rows are ordered by operand, but a shard keeps its rows ordered by sample.
    local = torch.cat(shards, token_axis).index_select(token_axis, upload(order, largest.device))
    return from_local(call, local, axes, joined)


@rule("pad constant_pad_nd", "copy")
def pad(op: Op) -> object:
    """The widths come in pairs (left, right), from the last axis backwards. Negative ones cut."""
    x = op.args[0]
    widths = [int(width) for width in op.get(1, "pad")]
    if op.name == "pad":
        mode = op.get(2, "mode", "constant")
        value = op.get(3, "value")
    else:
        mode = "constant"
        value = op.get(2, "value")
    if not is_split(x) or len(widths) % 2 or len(widths) > 2 * x.ndim:
        return NotImplemented

    if _pads_locally(x, widths, mode):
        return from_local(op.call, op.run(x.local), x.axes, x.placement)
    if mode == "constant":
        return _pad_with_constant(op.call, x, widths, value)
    return _pad_with_rows(x, widths, mode)


def _pair_of(x: Tensor, axis: int) -> slice:
    """Returns where the widths have the pair for `axis`. They may end before it."""
    start = 2 * (x.ndim - 1 - axis)
    return slice(start, start + 2)


def _pads_locally(x: SplitTensor, widths: list[int], mode: str) -> bool:
    """Returns whether every rank can pad its shard with the operator's own arguments."""
    if mode == "constant":
        return not any(any(widths[_pair_of(x, axis)]) for axis in x.axes)
    # The other modes may refuse an empty shard.
    first_padded_axis = x.ndim - len(widths) // 2
    return x.axes[-1] < first_padded_axis and min(x.placement.layout.counts) > 0


def _pad_with_constant(
    call: SplitCall, x: SplitTensor, widths: list[int], value: float | None
) -> object:
    """Along the split axis, the ranks with the first and the last row add the padding."""
    x = one_axis(call, x)
    (axis,) = x.axes
    pair = _pair_of(x, axis)
    left, right = widths[pair]
    start = max(-left, 0)
    stop = x.shape[axis] + min(right, 0)
    if stop <= start:
        return NotImplemented
    x = cast(SplitTensor, sliced(call, x, axis, slice(start, stop)))
    left = max(left, 0)
    right = max(right, 0)
    ranks = x.placement.runs

    def plan() -> tuple[Placement, tuple[int, int]]:
        # If the row at an end is skipped padding, it has no rank, and rank 0 stands in.
        first = max(int(ranks.values[0]), 0)
        last = max(int(ranks.values[-1]), 0)
        placement = call.placement(Runs.cat([Runs([first], [left]), ranks, Runs([last], [right])]))
        local_left = left if first == call.group.rank else 0
        local_right = right if last == call.group.rank else 0
        return placement, (local_left, local_right)

    placement, local_pair = call.table(("pad", x.placement, left, right), plan)
    local_widths = list(widths)
    local_widths[pair] = local_pair
    return from_local(call, F.pad(x.local, local_widths, value=value), x.axes, placement)


def _pad_with_rows(x: Tensor, widths: list[int], mode: str) -> object:
    """Reflection, replication and wrapping around repeat rows, which stay on their ranks.

    Only the edges are indexed. An index of a whole waveform can be larger than its shard.
    """
    if min(widths) < 0 or not geometry.results(F.pad, (x, widths, mode), {}):
        return NotImplemented
    if not any(widths):
        return x.clone()
    first_padded_axis = x.ndim - len(widths) // 2
    for axis in reversed(range(first_padded_axis, x.ndim)):
        left, right = widths[_pair_of(x, axis)]
        before = [_edge(x, axis, left, mode, is_left=True)] if left else []
        after = [_edge(x, axis, right, mode, is_left=False)] if right else []
        if left or right:
            x = torch.cat([*before, x, *after], axis)
    return x


def _edge(x: Tensor, axis: int, width: int, mode: str, is_left: bool) -> Tensor:
    """Returns the rows that padding adds at one end of `axis`."""
    length = x.shape[axis]
    if mode == "reflect":
        return x.narrow(axis, 1 if is_left else length - 1 - width, width).flip(axis)
    if mode == "circular":
        return x.narrow(axis, length - width if is_left else 0, width)
    return x.narrow(axis, 0 if is_left else length - 1, 1).repeat_interleave(width, axis)
