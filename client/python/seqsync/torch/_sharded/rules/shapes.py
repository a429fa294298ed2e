"""Operators that reorder, merge or repeat axes. They move no data if they can avoid it.

The hard one is `reshape`, which may merge a split axis with others or cut it into several. The rule
reshapes the ranks of the indices in the same way, and looks for the new axes that decide the rank.
For 8 tokens on the ranks 0 0 0 0 1 1 1 1:

    (3, 8) -> (24,)    split along axis 0, where each rank has three ranges
    (8,)   -> (4, 2)   split along axis 0, on the ranks 0 0 1 1

Data moves only if neither one axis nor two adjacent ones decide the rank, or if the merged axis
would have too many indices, as flattened attention scores do.
"""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor

from seqsync.torch._plan.runs import Runs
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes, Basis, Placement, broadcast_ranks, deciding_axis
from seqsync.torch._sharded.rules.labels import along, run_on_shards
from seqsync.torch._sharded.rules.rows import pick
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import (
    SplitTensor,
    from_local,
    is_split,
    redistribute,
    to_local,
)

# A gather needs a table of all indices. So a reshape may multiply the indices of a placement by
# this factor, or else raise them to the first limit. With two split axes, even a slice needs such a
# table, as in the relative shift of attention scores, and the limit is lower.
_GROWTH_MAX = 64
_ONE_AXIS_MAX = 1 << 22
_TWO_AXES_MAX = 1 << 16


def one_axis(call: SplitCall, x: SplitTensor) -> SplitTensor:
    """Returns `x` split along its tokens alone, which moves data if it has two split axes."""
    if len(x.axes) == 1:
        return x
    axis = x.axes[-1]
    return cast(SplitTensor, redistribute(x, call, (axis,), call.blocks(x.shape[axis])))


def _expected(op: Op, func: Callable[..., Tensor] | None = None) -> geometry.ResultGeometry | None:
    """Describes the result in one process of the operator, or of `func` on its arguments.

    Returns None if the arguments are invalid or the first is not split, so that the rule declines.
    """
    results = geometry.results(func or op.func, op.args, op.kwargs)
    return results[0] if results and is_split(op.args[0]) else None


@rule("detach data real imag conj view_as_real", "view")
def elementwise_view(op: Op) -> object:
    """These views mix no axes, so they apply to the shard as it is."""
    return along(op, [])


@rule("view_as_complex", "view")
def view_as_complex(op: Op) -> object:
    """The last axis has the real and imaginary parts, and must not be split."""
    x = op.args[0]
    labels = [*range(x.ndim - 1), None]
    return run_on_shards(op, lambda local: op.func(_aligned_pairs(local)), [x], [labels], labels)


def _aligned_pairs(x: Tensor) -> Tensor:
    """Returns `x`, or a copy if its memory cannot be read as complex numbers."""
    if type(x) is not Tensor:  # a rehearsal does not know how the real shard lies in memory
        return x.clone(memory_format=torch.contiguous_format)
    offsets = x.storage_offset(), *x.stride()[:-1]
    is_aligned = x.stride(-1) == 1 and all(offset % 2 == 0 for offset in offsets)
    return x if is_aligned else x.clone(memory_format=torch.contiguous_format)


@rule("contiguous", "view")
def contiguous(op: Op) -> object:
    """Always copies, because `dispatch` has returned the tensor itself if one process would."""
    x = op.args[0]
    if _expected(op) is None:
        return NotImplemented
    memory_format = op.get(1, "memory_format", torch.contiguous_format)
    return from_local(op.call, x.local.clone(memory_format=memory_format), x.axes, x.placement)


@rule("transpose swapaxes swapdims permute movedim moveaxis t T mT H mH adjoint", "view")
def reorder(op: Op) -> object:
    """Reorders the axes of the shard, and follows the split axes to their new positions."""
    x = op.args[0]
    if _expected(op) is None:
        return NotImplemented
    key = op.func, x.ndim, x.axes, repr((op.args[1:], op.kwargs))
    axes = op.call.memo(key, lambda: _reordered_axes(op, x))
    if axes[0] <= axes[-1]:
        return op.decide(_reorder_shard, axes)
    # Two split axes have swapped. The local rows must again lie along the second, in its order.
    local = op.run(x.local).transpose(*axes)
    return pick(op.call, local, axes[::-1], x.placement, "transpose", lambda ids: ids.T)


def _reorder_shard(op: Op, axes: Axes) -> Tensor:
    x = op.args[0]
    return from_local(op.call, op.run(x.local), axes, x.placement)


def _reordered_axes(op: Op, x: SplitTensor) -> Axes:
    """Returns where the split axes go, from a run on a tensor that marks them by sizes 2 and 3."""
    markers = dict(zip(x.axes, (2, 3), strict=False))
    sizes = [markers.get(axis, 1) for axis in range(x.ndim)]
    shape = op.run(torch.empty(sizes, device="meta")).shape
    return tuple(shape.index(marker) for marker in markers.values())


class _Move(NamedTuple):
    """A redistribution along the middle axis of a tensor that is viewed as (outer, -1, inner)."""

    outer: int
    inner: int
    source: Placement
    target: Placement


class _Reshape(NamedTuple):
    """How the result of a reshape is split, and the move that must come first, if any."""

    axes: Axes
    placement: Placement
    move: _Move | None = None


@rule("view reshape flatten unflatten ravel squeeze unsqueeze", "view")
def reshape(op: Op) -> object:
    """All of these are a reshape to the shape that they give on the meta device."""
    x = op.args[0]
    call = op.call
    if any(isinstance(value, torch.dtype) for value in (*op.args, *op.kwargs.values())):
        return NotImplemented
    expected = _expected(op, Tensor.reshape if op.name == "view" else None)
    if expected is None or x.numel() == 0:
        return NotImplemented
    plan = _cached_plan(call, x, expected.shape)
    if plan is None and len(x.axes) == 2:
        x = one_axis(call, x)
        plan = _cached_plan(call, x, expected.shape)
    if plan is None and x.placement.total > 1:  # One token is not worth a move.
        x = _split_along_kept_axis(call, x, expected.shape)
        plan = _cached_plan(call, x, expected.shape)
    if plan is None:
        return NotImplemented

    sizes = geometry.resized(expected.shape, plan.axes, plan.placement.sizes)
    copies = expected.view_of is None and op.name != "view"
    if x is not op.args[0]:  # it has moved
        return _reshape_shard(op, plan, sizes, copies, x)
    return op.decide(_reshape_shard, plan, sizes, copies)


def _split_along_kept_axis(call: SplitCall, x: SplitTensor, shape: torch.Size) -> SplitTensor:
    """Moves the split to an axis that a reshape to `shape` leaves alone, if there is one."""
    new_spans = set(itertools.pairwise(_boundaries(shape)))
    old_spans = itertools.pairwise(_boundaries(x.shape))
    kept = [axis for axis, span in enumerate(old_spans) if span in new_spans and x.shape[axis] > 1]
    if not kept:
        return x

    def largest_share(axis: int) -> float:
        return math.ceil(x.shape[axis] / call.group.size) / x.shape[axis]

    axis = min(kept, key=largest_share)
    return cast(SplitTensor, redistribute(x, call, (axis,), call.blocks(x.shape[axis])))


def _reshape_shard(
    op: Op, plan: _Reshape, sizes: list[int], copies: bool, x: SplitTensor | None = None
) -> Tensor:
    """Carries out `plan` on `x`, which by default is the first argument."""
    local = op.args[0].local if x is None else x.local
    if plan.move:
        outer, inner, source, target = plan.move
        merged = from_local(op.call, local.reshape(outer, source.count, inner), (1,), source)
        local = to_local(merged, (1,), target)
    elif copies:  # as one process does, so a write to the result must not reach the operand
        local = local.clone(memory_format=torch.contiguous_format)
    return from_local(op.call, local.reshape(sizes), plan.axes, plan.placement)


def _cached_plan(call: SplitCall, x: SplitTensor, shape: torch.Size) -> _Reshape | None:
    key = "reshape", x.shape, x.axes, x.placement, shape
    return call.memo(key, lambda: _plan_reshape(call, x, shape))


def _boundaries(shape: Sequence[int]) -> list[int]:
    """Returns the products of the leading sizes, such as [1, 2, 6, 24] for the shape (2, 3, 4).

    Axis `i` spans the boundaries `i` and `i + 1`. A reshape does not mix the axes on the two sides
    of a boundary that both shapes have.
    """
    return [1, *itertools.accumulate(shape, operator.mul)]


def _plan_reshape(call: SplitCall, x: SplitTensor, shape: torch.Size) -> _Reshape | None:
    """Returns how to reshape `x` to `shape`, or None if its split does not allow that."""
    placement = x.placement
    old = _boundaries(x.shape)
    new = _boundaries(shape)
    new_spans = list(itertools.pairwise(new))
    split_spans = [(old[axis], old[axis + 1]) for axis in x.axes]
    keeps_split_axes = placement.total > 1 and all(map(new_spans.__contains__, split_spans))
    if keeps_split_axes:
        axes = tuple(map(new_spans.index, split_spans))
        return _Reshape(axes, placement) if len(set(axes)) == len(axes) else None

    start = old[x.axes[0]]
    end = old[x.axes[-1] + 1]
    if end != start * placement.total:  # another axis lies between the two split axes
        return None

    # The split axes mix with everything up to the nearest boundaries that both shapes have.
    common = [boundary for boundary in old if boundary in new]
    low = max(boundary for boundary in common if boundary <= start)
    high = min(boundary for boundary in common if boundary >= end)
    mixed = [axis for axis, (first, last) in enumerate(new_spans) if low <= first < last <= high]
    sizes = [shape[axis] for axis in mixed]
    grown = _GROWTH_MAX * placement.total
    runs = len(placement.runs.values) * (start // low)
    if not mixed or max(runs, *sizes) > max(_ONE_AXIS_MAX, grown):
        return None

    def plan() -> _Reshape:
        ranks = placement.runs.stretch(high // end).tile(start // low)
        inner = x.numel() // high
        basis = placement.basis
        pair_limit = max(_TWO_AXES_MAX, grown)
        if basis is Basis.PATCHES:
            if len(mixed) == 1:
                return _plan_patches(call, ranks, mixed[0], len(shape), low, inner)
            # The model takes frames or rows apart again, and so needs them whole on a rank.
            basis = Basis.SHAPES
            pair_limit = 0
        in_place = _plan_without_move(call, ranks, mixed, sizes, basis, pair_limit)
        return in_place or _plan_with_move(call, ranks, mixed, sizes, low, inner)

    return call.table(("merge", x.shape, x.axes, placement, shape), plan)


def _plan_patches(
    call: SplitCall, ranks: Runs, axis: int, ndim: int, outer: int, inner: int
) -> _Reshape:
    """Merges axes of a patch embedding into `axis`, whose indices are now on `ranks`.

    The ranks have whole frames or rows, and so unequal shards. Once the patches are one sequence of
    tokens, they move to the equal shares that attention will have.
    """
    source = call.placement(ranks, Basis.PATCHES)
    equal = Runs.shares(ranks.total, call.group.size)
    target = call.placement(call.blocks(ranks.total).runs if call.shares else equal, Basis.PATCHES)
    is_sequence = ndim == 3  # samples, tokens and channels, in any order
    if not is_sequence or source.layout.counts == target.layout.counts:
        return _Reshape((axis,), source)
    return _Reshape((axis,), target, _Move(outer, inner, source, target))


def _plan_without_move(
    call: SplitCall, ranks: Runs, axes: list[int], sizes: list[int], basis: Basis, pair_limit: int
) -> _Reshape | None:
    """Returns a split along one of the new `axes`, or two adjacent ones, if they decide the rank.

    `ranks` has the present rank of each index along `axes`, which have `sizes`. Two split axes
    may have `pair_limit` indices.
    """
    if found := deciding_axis(ranks, sizes):
        deciding, axis_ranks = found
        return _Reshape((axes[deciding],), call.placement(axis_ranks, basis))
    for i, pair in enumerate(itertools.pairwise(axes)):
        found = deciding_axis(ranks, [*sizes[:i], sizes[i] * sizes[i + 1], *sizes[i + 2 :]])
        if found is None:
            continue
        deciding, axis_ranks = found
        if deciding == i and axis_ranks.total <= pair_limit:
            return _Reshape(pair, call.placement(axis_ranks, basis, sizes[i : i + 2]))
    return None


def _plan_with_move(
    call: SplitCall, ranks: Runs, axes: list[int], sizes: list[int], outer: int, inner: int
) -> _Reshape:
    """Returns a split into blocks along the first balanced one of `axes`, or else the longest."""
    balanced = [i for i, size in enumerate(sizes) if call.blocks(size).balanced]
    chosen = balanced[0] if balanced else sizes.index(max(sizes))
    blocks = call.blocks(sizes[chosen])
    source = call.placement(ranks)
    target = call.placement(broadcast_ranks(blocks.runs, chosen, sizes))
    return _Reshape((axes[chosen],), blocks, _Move(outer, inner, source, target))


@rule("expand broadcast_to", "view")
def expand(op: Op) -> object:
    """Expands the shard, unless a split axis has size 1 and so might be expanded itself."""
    x = op.args[0]
    expected = _expected(op)
    if expected is None or 1 in x.placement.shape:
        return NotImplemented
    added_axes = len(expected.shape) - x.ndim
    axes = tuple(axis + added_axes for axis in x.axes)
    sizes = geometry.resized(expected.shape, axes, x.placement.sizes)
    return from_local(op.call, x.local.expand(sizes), axes, x.placement)


@rule("atleast_1d atleast_2d atleast_3d", "view")
def with_more_axes(op: Op) -> object:
    return reshape(op) if len(op.args) == 1 else NotImplemented


@rule("hsplit vsplit dsplit", "own")
def split_along_fixed_axis(op: Op) -> object:
    x = op.args[0]
    if len(op.args) != 2 or _expected(op) is None:
        return NotImplemented
    axis = {"vsplit": 0, "hsplit": min(1, x.ndim - 1), "dsplit": 2}[op.name]
    return x.tensor_split(op.args[1], axis)


@rule("broadcast_tensors", "own")
def broadcast(op: Op) -> tuple[Tensor, ...]:
    """Expands the operands one by one, so that they need no common split."""
    shape = torch.broadcast_shapes(*(x.shape for x in op.args))
    return tuple(x if x.shape == shape else x.expand(shape) for x in op.args)


@rule("repeat tile", "own")
def repeat(op: Op) -> object:
    """Along a split axis, the copies of a row stay on the rank of that row."""
    x = op.args[0]
    expected = _expected(op)
    if expected is None or not math.prod(expected.shape):
        return NotImplemented
    added_axes = len(expected.shape) - x.ndim
    x = x[(None,) * added_axes]
    if not is_split(x):
        return NotImplemented

    repeats = [new // old for new, old in zip(expected.shape, x.shape, strict=True)]
    local = x.local.repeat([1 if axis in x.axes else n for axis, n in enumerate(repeats)])
    split_repeats = tuple(repeats[axis] for axis in x.axes)
    if max(split_repeats) == 1:
        return from_local(op.call, local, x.axes, x.placement)
    key = "repeat", split_repeats
    return pick(op.call, local, x.axes, x.placement, key, lambda ids: ids.repeat(split_repeats))
