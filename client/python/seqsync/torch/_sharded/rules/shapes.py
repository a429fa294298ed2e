"""Operators that reorder, merge, repeat or join axes. They move no data if they can avoid it."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._sharded import geometry
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes, Placement, deciding_axis
from seqsync.torch._sharded.rules.labels import along, run_on_shards
from seqsync.torch._sharded.rules.rows import pick
from seqsync.torch._sharded.tensor import (
    Sharded,
    from_local,
    is_split,
    redistribute,
    to_local,
)

_MERGED_MAX = 1 << 22  # indices of a split axis that has swallowed a wide one


def one_axis(call: SplitCall, x: Sharded) -> Sharded:
    """`x`, split along its tokens alone."""
    axis = x.axes[-1]
    return x if len(x.axes) == 1 else redistribute(x, call, (axis,), call.blocks(x.shape[axis]))


def _expected(op: Op, func: Any = None) -> geometry.Result | None:
    results = geometry.results(func or op.func, op.args, op.kwargs)
    return results[0] if results and is_split(op.args[0]) else None


@rule("detach data real imag conj view_as_real view_as_complex", "view")
def elementwise_view(op: Op) -> Any:
    x = op.args[0]
    if op.name != "view_as_complex":
        return along(op, [])
    labels = [*range(x.ndim - 1), None]
    return run_on_shards(op, lambda part: op.func(_pairs(part)), [x], [labels], labels)


def _pairs(x: Tensor) -> Tensor:
    aligned = x.stride(-1) == 1 and not any(n % 2 for n in (x.storage_offset(), *x.stride()[:-1]))
    return x if aligned else x.clone(memory_format=torch.contiguous_format)


@rule("contiguous", "view")
def contiguous(op: Op) -> Any:
    """`dispatch` has returned the tensor itself if one process would."""
    x = op.args[0]
    if _expected(op) is None:
        return NotImplemented
    kind = op.get(1, "memory_format", torch.contiguous_format)
    return from_local(op.call, x.local.clone(memory_format=kind), x.axes, x.placement)


@rule("transpose swapaxes swapdims permute movedim moveaxis t T mT", "view")
def reorder(op: Op) -> Any:
    x = op.args[0]
    if _expected(op) is None:
        return NotImplemented

    def places() -> Axes:  # where the sizes 2 and 3 of a probe go
        sizes = [2 + x.axes.index(axis) if axis in x.axes else 1 for axis in range(x.ndim)]
        shape = op.run(torch.empty(sizes, device="meta")).shape
        return tuple(shape.index(2 + i) for i in range(len(x.axes)))

    axes = op.call.memo((op.func, x.ndim, x.axes, repr((op.args[1:], op.kwargs))), places)
    local, placement = op.run(x.local), x.placement
    if axes[0] > axes[-1]:
        local, axes = local.transpose(*axes), axes[::-1]
        return pick(op.call, local, axes, placement, "transpose", lambda ids: ids.T)
    return from_local(op.call, local, axes, placement)


class _Reshape(NamedTuple):
    axes: Axes
    placement: Placement
    # If the parts are no slabs of the new axes: the merged shape, and its owner before and after.
    move: tuple[tuple[int, int], Placement, Placement] | None = None


@rule("view reshape flatten unflatten ravel squeeze unsqueeze", "view")
def reshape(op: Op) -> Any:
    x, call = op.args[0], op.call
    if any(isinstance(value, torch.dtype) for value in (*op.args, *op.kwargs.values())):
        return NotImplemented
    expected = _expected(op, Tensor.reshape if op.name == "view" else None)
    if expected is None or x.numel() == 0:
        return NotImplemented
    shape = expected.shape
    if len(x.axes) == 2 and _planned(call, x, shape) is None:
        x = one_axis(call, x)
    if (plan := _planned(call, x, shape)) is None:
        return NotImplemented
    local = x.local
    if plan.move:
        (before, after), source, target = plan.move
        merged = from_local(call, local.reshape(before, source.count, after), (1,), source)
        local = to_local(merged, (1,), target)
    elif expected.view_of is None and op.name != "view":
        local = local.clone(memory_format=torch.contiguous_format)
    sizes = list(shape)
    for axis, size in zip(plan.axes, plan.placement.sizes, strict=True):
        sizes[axis] = size
    return from_local(call, local.reshape(sizes), plan.axes, plan.placement)


def _planned(call: SplitCall, x: Sharded, shape: torch.Size) -> _Reshape | None:
    key = "reshape", x.shape, x.axes, x.placement, shape
    return call.memo(key, lambda: _plan(call, x.shape, x.axes, x.placement, shape))


def _plan(
    call: SplitCall, source: Sequence[int], axes: Axes, placement: Placement, shape: Sequence[int]
) -> _Reshape | None:
    old, new = ([1, *itertools.accumulate(sizes, operator.mul)] for sizes in (source, shape))
    spans = [(new[axis], new[axis + 1]) for axis in range(len(shape))]
    if placement.total > 1 and all((old[axis], old[axis + 1]) in spans for axis in axes):
        kept = tuple(spans.index((old[axis], old[axis + 1])) for axis in axes)
        return _Reshape(kept, placement) if len(set(kept)) == len(kept) else None
    start, end = old[axes[0]], old[axes[-1] + 1]
    if end != start * placement.total:  # another axis lies between the two
        return None
    low = max(p for p in old if p <= start and p in new)
    high = min(p for p in old if p >= end and p in new)
    group = [a for a, (first, last) in enumerate(spans) if low <= first < last <= high]
    if not group or high // low > max(_MERGED_MAX, 64 * placement.total):
        return None
    ranks = placement.ranks.reshape(1, -1, 1).expand(start // low, -1, high // end)
    grid = ranks.reshape([shape[axis] for axis in group])
    if found := deciding_axis(grid):
        return _Reshape((group[found[0]],), call.placement(found[1], placement.planned))
    for i in range(len(group) - 1):
        pairs = grid.flatten(i, i + 1)
        if (found := deciding_axis(pairs)) and found[0] == i:
            both = found[1].view(grid.shape[i : i + 2])
            return _Reshape((group[i], group[i + 1]), call.placement(both, placement.planned))
    axis = max(group, key=lambda axis: (call.blocks(shape[axis]).balanced, -axis))
    axis = axis if call.blocks(shape[axis]).balanced else max(group, key=shape.__getitem__)
    line = call.blocks(shape[axis]).ranks.view([-1 if a == axis else 1 for a in group])
    flat = call.placement(grid.flatten()), call.placement(line.expand_as(grid).flatten())
    return _Reshape((axis,), call.blocks(shape[axis]), ((low, old[-1] // high), *flat))


@rule("expand broadcast_to", "view")
def expand(op: Op) -> Any:
    x, expected = op.args[0], _expected(op)
    if expected is None or 1 in x.placement.shape:
        return NotImplemented
    sizes = list(expected.shape)
    axes = tuple(axis + len(sizes) - x.ndim for axis in x.axes)
    for axis, size in zip(axes, x.placement.sizes, strict=True):
        sizes[axis] = size
    return from_local(op.call, x.local.expand(sizes), axes, x.placement)


@rule("broadcast_tensors", "own")
def broadcast(op: Op) -> Any:
    shape = torch.broadcast_shapes(*(x.shape for x in op.args))
    return tuple(x if x.shape == shape else x.expand(shape) for x in op.args)


@rule("repeat tile", "own")
def repeat(op: Op) -> Any:
    x, expected = op.args[0], _expected(op)
    if expected is None or not expected.shape.numel():
        return NotImplemented
    x = x[(None,) * (len(expected.shape) - x.ndim)]
    if not is_split(x):
        return NotImplemented
    times = [new // old for new, old in zip(expected.shape, x.shape, strict=True)]
    local = x.local.repeat([1 if axis in x.axes else n for axis, n in enumerate(times)])
    own = tuple(times[axis] for axis in x.axes)
    if max(own) == 1:
        return from_local(op.call, local, x.axes, x.placement)
    return pick(op.call, local, x.axes, x.placement, ("repeat", own), lambda ids: ids.repeat(own))
