"""Operators that select, reorder or overwrite rows, such as `index_select` and `index_add`.

A row is what a tensor has at one index of its split axes. Selecting rows needs no communication,
because each row stays on its rank and the result gets a placement that says so:

    x                                  rows a b c d  on ranks 0 0 1 1
    x.index_select(0, [3, 0, 3])       rows d a d    on ranks 1 0 1
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._plan.runs import Runs, as_array
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes, Placement, basis_of_parts
from seqsync.torch._sharded.rules.labels import (
    along,
    axes_of,
    start_split,
)
from seqsync.torch._sharded.semantics.subscripts import ALL, INDEX_DTYPES
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    adopt,
    from_local,
    from_local_simplified,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)
from seqsync.torch._transport.group import linear_map
from seqsync.torch._transport.memory import upload


def pick(
    call: SplitCall,
    local: Tensor,
    axes: Axes,
    placement: Placement,
    key: Hashable,
    select: Callable[[Tensor], Tensor],
) -> Sharded:
    """Returns a copy of some rows of the tensor whose shard is `local`.

    `select` gets the numbers of all rows, in the shape of the split axes, and returns those of the
    result. The selection is cached under `key`, which is None if it depends on a tensor's values.
    """

    def plan() -> tuple[Placement, Tensor]:
        ids = select(torch.arange(placement.total, device="cpu").view(placement.shape))
        target = call.placement(placement.ranks.flatten()[ids])
        return target, placement.rows_of(ids.flatten()[target.local_indices])

    target, rows = plan() if key is None else call.table(("pick", placement, key), plan)
    return _select_rows(call, local, axes, target, rows, is_view=key is not None)


def _select_rows(
    call: SplitCall, local: Tensor, axes: Axes, target: Placement, rows: Tensor, is_view: bool
) -> Sharded:
    """Returns the tensor with the placement `target` whose shard is these `rows` of `local`."""
    rows = upload(rows, local.device)
    axis = axes[-1]
    needs_grad = local.requires_grad and torch.is_grad_enabled()
    if not is_view or not needs_grad:
        return from_local_simplified(call, local.index_select(axis, rows), axes, target)

    # Like the view that it stands for, it saves nothing, and so serves several backward passes.
    local_shape = local.shape
    picked = linear_map(
        local,
        lambda x: x.index_select(axis, rows),
        lambda grad: grad.new_zeros(local_shape).index_add_(axis, rows, grad),
    )
    return from_local_simplified(call, picked, axes, target)


def sliced(call: SplitCall, x: SplitTensor, axis: int, item: slice) -> Sharded:
    """Returns a slice of `x` along a split axis, or `x` itself if the slice covers that axis.

    The result shares memory with the shard if the step is 1 and `x` has a single split axis.
    """
    if item == ALL:
        return x
    placement = x.placement
    start, stop, step = item.indices(x.shape[axis])
    if (start, stop, step) == (0, x.shape[axis], 1):
        return x
    if step < 0:
        raise ValueError("step must be greater than zero")  # as in one process
    if step != 1 or len(x.axes) == 2:
        ranges = [range(size) for size in placement.shape]
        ranges[x.axes.index(axis)] = range(start, stop, step)
        key = "slice", placement, *ranges
        target, rows = call.table(key, lambda: _plan_slice(call, placement, ranges))
        return _select_rows(call, x.local, x.axes, target, rows, is_view=True)

    def plan() -> tuple[Placement, int]:
        first, lengths = placement.layout.local_ranges
        rows_before = int((start - first).clip(0, lengths).sum())
        ranks = placement.runs.slice(start, stop)
        return call.placement(ranks, basis_of_parts(placement)), rows_before

    target, first_row = call.table(("narrow", placement, start, stop), plan)
    return from_local(call, x.local.narrow(axis, first_row, target.count), x.axes, target)


def _plan_slice(
    call: SplitCall, placement: Placement, ranges: list[range]
) -> tuple[Placement, Tensor]:
    """Returns the placement of a range along each split axis, and its rows in the old shard."""
    samples = ranges[0] if len(ranges) == 2 else range(1)
    tokens = ranges[-1]
    first = as_array(samples) * placement.shape[-1] + tokens.start
    pieces = placement.runs.cut(first, np.full_like(first, tokens.stop - tokens.start))
    # A piece keeps the multiples of the step, counted from the first token of its sample.
    before = pieces.first - first[pieces.ranges] - 1
    kept = (before + pieces.lengths) // tokens.step - before // tokens.step
    shape = [len(each) for each in ranges]
    target = call.placement(Runs(pieces.values, kept), basis_of_parts(placement), shape)
    sample, token = np.divmod(as_array(target.local_indices), len(tokens))
    return target, placement.rows_of(first[sample] + token * tokens.step)


def is_outside(index: Tensor, size: int, allow_negative: bool = True) -> bool:
    """Returns whether any entry of `index` is out of range for an axis of length `size`."""
    least = -size if allow_negative else 0
    return bool(((index < least) | (index >= size)).any())


def locate_rows(
    call: SplitCall, target: Placement, index: Tensor, device: torch.device
) -> tuple[Placement, Tensor]:
    """Prepares a write to the rows `index` of a tensor with the placement `target`.

    Returns the placement that brings each new value to the rank of its row, and the rows of the
    local shard that this rank's values go to.
    """
    placement = call.placement(target.ranks.flatten()[index])
    local_rows = target.rows_of(index[placement.local_indices] % target.total)
    return placement, upload(local_rows, device)


def view_along(vector: Tensor, axis: int, ndim: int) -> Tensor:
    """Returns a view of `vector` with `ndim` axes, of which all but `axis` have size 1."""
    sizes = [1] * ndim
    sizes[axis] = -1
    return vector.view(sizes)


@rule("index_select")
def index_select(op: Op) -> object:
    """Each rank selects the rows that it has, so all ranks need the whole index."""
    x = op.args[0]
    index = op.get(2, "index")
    if not is_split(x):
        return NotImplemented
    axes = axes_of(x, op.get(1, "dim"))
    if len(axes) > 1 or index.ndim != 1:
        return NotImplemented
    (axis,) = axes
    if axis not in x.axes:
        return along(op, axes)

    index = full_tensor(index).cpu()
    if index.dtype not in INDEX_DTYPES or is_outside(index, x.shape[axis], allow_negative=False):
        return NotImplemented
    placement_axis = x.axes.index(axis)
    return pick(
        op.call,
        x.local,
        x.axes,
        x.placement,
        None,
        lambda ids: ids.index_select(placement_axis, index),
    )


@rule("flip roll repeat_interleave")
def rearrange(op: Op) -> object:
    """Along a split axis, the operator rearranges the row numbers, which then select the rows."""
    x = op.args[0]
    if op.name == "flip":
        dims = op.args[1:] if len(op.args) > 2 else op.get(1, "dims")
    else:
        dims = op.get(2, "dims" if op.name == "roll" else "dim")
    if not is_split(x) or dims in (None, (), []):
        return NotImplemented
    axes = axes_of(x, dims)
    if len(axes) > 1 or set(axes).isdisjoint(x.axes):
        return along(op, axes)
    if not isinstance(dims, int) and len(dims) > 1:
        return along(op, axes)

    (axis,) = axes
    row_numbers = torch.arange(x.shape[axis], device=x.device)
    index = op.run(view_along(row_numbers, axis, x.ndim))
    return x.index_select(axis, index.flatten())


@rule("index_add index_add_")
def index_add(op: Op) -> object:
    """Each row of the source moves to the rank of the row that it is added to."""
    x = op.args[0]
    index = full_tensor(op.get(2, "index"))
    source = op.get(3, "source")
    if not is_split(x) or x.axes != tuple(axes_of(x, op.get(1, "dim"))) or index.ndim != 1:
        return NotImplemented
    (axis,) = x.axes
    index = index.cpu().long()
    placement = x.placement
    if source.shape[axis : axis + 1] != index.shape:
        return NotImplemented
    if is_outside(index, placement.total, allow_negative=False):
        return NotImplemented

    source_placement, rows = locate_rows(op.call, placement, index, x.device)
    alpha = op.kwargs.get("alpha", 1)
    local = op.func(x.local, axis, rows, to_local(source, x.axes, source_placement), alpha=alpha)
    return x if op.writes else from_local(op.call, local, x.axes, placement)


@rule("index_copy_")
def index_copy(op: Op) -> object:
    """Along an axis that is not split, as in a KV cache, each rank writes to its shard."""
    x = op.args[0]
    dim = op.get(1, "dim")
    source = op.get(3, "source")
    if not set(axes_of(x, dim)).isdisjoint(x.axes):
        return _permute_rows(op)
    if source.ndim != x.ndim or any(source.shape[axis] != x.shape[axis] for axis in x.axes):
        return NotImplemented
    index = full_tensor(op.get(2, "index"))
    x.local.index_copy_(dim, index, to_local(source, x.axes, x.placement))
    return x


def _permute_rows(op: Op) -> object:
    """If every row is replaced, as when the tokens of experts are sorted back, none moves.

    The target takes over the placement of the reordered source, which a view cannot do.
    """
    x = op.args[0]
    index = full_tensor(op.get(2, "index"))
    source = op.get(3, "source")
    is_view = bool(x.steps)
    if is_view or not is_split(source):
        return NotImplemented
    if x.shape != source.shape or x.dtype != source.dtype:
        return NotImplemented
    if source.axes != tuple(axes_of(x, op.get(1, "dim"))) or index.shape != source.placement.shape:
        return NotImplemented

    sorted_index, order = index.sort()
    if x.requires_grad:
        return NotImplemented
    is_permutation = torch.equal(sorted_index, torch.arange(len(index), device=index.device))
    if not is_permutation:
        return NotImplemented
    adopt(x, source.index_select(source.axes[0], order))
    return x


@rule("masked_scatter")
def replace_rows(op: Op) -> object:
    """Replaces whole rows, as when the features of images replace their placeholders in a text."""
    x = op.args[0]
    mask = op.get(1, "mask")
    source = op.get(2, "source")
    if not is_split(x) or x.ndim - 1 in x.axes or is_split(mask):
        return NotImplemented
    if not _masks_whole_rows(mask, x.shape) or source.shape[-1:] != x.shape[-1:]:
        return NotImplemented
    is_replaced = full_tensor(mask)[..., :1]
    if source.dtype != x.dtype or not 0 < is_replaced.sum() <= math.prod(source.shape[:-1]):
        return NotImplemented

    source = start_split(op.call, source.reshape(-1, x.shape[-1]), [0])
    source_rows = is_replaced.flatten().cumsum(0) - 1
    if not is_split(source):  # it has few rows
        index = to_local(source_rows.view(x.shape[:-1]), x.axes, x.placement)
        replacements = from_local(op.call, full_tensor(source)[index], x.axes, x.placement)
        return torch.where(is_replaced, replacements, x)

    # Any row will do for a token that stays, so those are spread over the source.
    tokens = is_replaced.numel()
    spread_rows = torch.arange(tokens, device=is_replaced.device) * len(source) // tokens
    index = source_rows.where(is_replaced.flatten(), spread_rows)
    picked = source.index_select(0, index).view(x.shape)
    return torch.where(is_replaced, redistribute(picked, op.call, x.axes, x.placement), x)


def _masks_whole_rows(mask: Tensor, shape: torch.Size) -> bool:
    """Returns whether `mask` fits `shape`, and is broadcast or expanded along the last axis."""
    if mask.dtype != torch.bool or mask.shape[:-1] != shape[:-1]:
        return False
    width = mask.shape[-1]
    if width not in (1, shape[-1]):
        return False
    return width <= 1 or mask.stride(-1) == 0
