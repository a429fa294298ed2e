"""Operators that select, repeat or overwrite rows. A selected row stays on its rank."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.rules.labels import (
    along,
    axes_of,
    run_on_shards,
    start_split,
)
from seqsync.torch._sharded.tensor import (
    Sharded,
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

ALL = slice(None)


def pick(
    call: SplitCall,
    local: Tensor,
    axes: Axes,
    placement: Placement,
    key: Hashable,
    select: Callable[[Tensor], Tensor],
) -> Sharded:
    """Copies the indices that `select` picks from the grid of all. `key` names it, unless None."""

    def plan() -> tuple[Placement, Tensor]:
        ids = select(torch.arange(placement.total, device="cpu").view(placement.shape))
        new = call.placement(placement.ranks.flatten()[ids])
        return new, placement.rows[ids.flatten()[new.mine]]

    new, rows = plan() if key is None else call.memo(("pick", placement, key), plan)
    axis, rows, shape = axes[-1], upload(rows, local.device), local.shape
    if key is None or not (local.requires_grad and torch.is_grad_enabled()):
        return from_local_simplified(call, local.index_select(axis, rows), axes, new)
    # Like the view that it stands for, it saves nothing, and so serves several backward passes.
    picked = linear_map(
        local,
        lambda x: x.index_select(axis, rows),
        lambda grad: grad.new_zeros(shape).index_add_(axis, rows, grad),
    )
    return from_local_simplified(call, picked, axes, new)


def sliced(call: SplitCall, x: Sharded, axis: int, item: slice) -> Sharded:
    """A slice along a split axis. It is a view of the part if the step is 1 along a single axis."""
    placement, (start, stop, step) = x.placement, item.indices(x.shape[axis])
    if (start, stop, step) == (0, x.shape[axis], 1):
        return x
    if step != 1 or len(x.axes) == 2:
        index = (ALL,) * x.axes.index(axis) + (item,)
        key = x.axes.index(axis), start, stop, step
        return pick(call, x.local, x.axes, placement, key, lambda ids: ids[index])

    def plan() -> tuple[Placement, int]:
        return call.placement(placement.ranks[start:stop]), int((placement.mine < start).sum())

    new, first = call.memo((placement, start, stop), plan)
    return from_local(call, x.local.narrow(axis, first, new.count), x.axes, new)


def is_outside(index: Tensor, size: int, least: int | None = None) -> bool:
    return bool(((index < (-size if least is None else least)) | (index >= size)).any())


@rule("index_select")
def index_select(op: Op) -> Any:
    x, index = op.args[0], op.get(2, "index")
    if not is_split(x) or len(dims := axes_of(x, op.get(1, "dim"))) > 1 or index.ndim != 1:
        return NotImplemented
    if dims[0] not in x.axes:
        return along(op, dims)
    index = full_tensor(index).cpu()
    if index.dtype not in (torch.int64, torch.int32) or is_outside(index, x.shape[dims[0]], 0):
        return NotImplemented
    at = x.axes.index(dims[0])
    return pick(
        op.call, x.local, x.axes, x.placement, None, lambda ids: ids.index_select(at, index)
    )


@rule("flip roll repeat_interleave")
def rearrange(op: Op) -> Any:
    x = op.args[0]
    if op.name == "flip":
        dims = op.args[1:] if len(op.args) > 2 else op.get(1, "dims")
    else:
        dims = op.get(2, "dims" if op.name == "roll" else "dim")
    if not is_split(x) or dims in (None, (), []):
        return NotImplemented
    axes = axes_of(x, dims)
    if not {*axes} & {*x.axes}:
        return along(op, axes)
    if len(axes) > 1 or len({dims} if isinstance(dims, int) else dims) > 1:
        return along(op, axes)
    sizes = [-1 if axis == axes[0] else 1 for axis in range(x.ndim)]
    index = op.run(torch.arange(x.shape[axes[0]], device=x.device).view(sizes))
    return x.index_select(axes[0], index.flatten())


@rule("index_add index_add_")
def index_add(op: Op) -> Any:
    x, index, source = op.args[0], full_tensor(op.get(2, "index")), op.get(3, "source")
    if not is_split(x) or x.axes != tuple(axes_of(x, op.get(1, "dim"))) or index.ndim != 1:
        return NotImplemented
    (axis,), index, placement = x.axes, index.cpu().long(), x.placement
    if source.shape[axis : axis + 1] != index.shape or is_outside(index, placement.total, 0):
        return NotImplemented
    sources = op.call.placement(placement.ranks[index])
    rows = upload(placement.rows[index[sources.mine]], x.device)
    alpha = op.kwargs.get("alpha", 1)
    local = op.func(x.local, axis, rows, to_local(source, x.axes, sources), alpha=alpha)
    return x if op.writes else from_local(op.call, local, x.axes, placement)


@rule("index_copy_")
def permute_rows(op: Op) -> Any:
    """If every row is replaced, as when the tokens of experts are sorted back, none moves."""
    x, index, source = op.args[0], full_tensor(op.get(2, "index")), op.get(3, "source")
    if x.steps or not is_split(source) or (x.shape, x.dtype) != (source.shape, source.dtype):
        return NotImplemented
    if source.axes != tuple(axes_of(x, op.get(1, "dim"))) or index.shape != source.placement.shape:
        return NotImplemented
    ordered, order = index.sort()
    if x.requires_grad or not torch.equal(ordered, torch.arange(len(index), device=index.device)):
        return NotImplemented
    adopt(x, source.index_select(source.axes[0], order))
    return x


@rule("masked_scatter")
def replace_rows(op: Op) -> Any:
    """Whole rows, as when the features of images replace their placeholders in a text."""
    x, mask, source = op.args[0], op.get(1, "mask"), op.get(2, "source")
    if not is_split(x) or is_split(mask) or x.ndim - 1 in x.axes or mask.dtype != torch.bool:
        return NotImplemented
    if mask.shape[:-1] != x.shape[:-1] or mask.shape[-1] not in (1, x.shape[-1]):
        return NotImplemented
    if (mask.shape[-1] > 1 and mask.stride(-1)) or source.shape[-1:] != x.shape[-1:]:
        return NotImplemented
    rows = full_tensor(mask)[..., :1]
    if source.dtype != x.dtype or not 0 < rows.sum() <= source.shape[:-1].numel():
        return NotImplemented
    source = start_split(op.call, source.reshape(-1, x.shape[-1]), [0])
    if not is_split(source):  # it has few rows
        index = to_local((rows.flatten().cumsum(0) - 1).view(x.shape[:-1]), x.axes, x.placement)
        return torch.where(
            rows, from_local(op.call, full_tensor(source)[index], x.axes, x.placement), x
        )
    # Any row will do for a token that stays, so those are spread over the source.
    others = torch.arange(rows.numel(), device=rows.device) * len(source) // rows.numel()
    index = (rows.flatten().cumsum(0) - 1).where(rows.flatten(), others)
    picked = source.index_select(0, index).view(x.shape)
    return torch.where(rows, redistribute(picked, op.call, x.axes, x.placement), x)


@rule("gather take_along_dim scatter scatter_ scatter_add scatter_add_")
def gather(op: Op) -> Any:
    tensors = op.tensors()
    x, dim = tensors[0], op.get(1 + (op.name == "take_along_dim"), "dim")
    if any(y.ndim != x.ndim for y in tensors) or not isinstance(dim, int):
        return NotImplemented
    mixed = axes_of(x, dim)
    same = [len({y.shape[axis] for y in tensors}) == 1 for axis in range(x.ndim)]
    labels = [axis if same[axis] and axis not in mixed else None for axis in range(x.ndim)]
    return run_on_shards(op, op.run_on, tensors, [labels] * len(tensors), labels)
