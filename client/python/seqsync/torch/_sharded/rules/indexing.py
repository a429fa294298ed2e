"""Operators that select, repeat or overwrite rows. A selected row stays on its rank."""

from __future__ import annotations

import operator
from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded import geometry, views
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op, query, rule
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.rules.labels import (
    along,
    axes_of,
    choose,
    part,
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

_ALL = slice(None)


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
        index = (_ALL,) * x.axes.index(axis) + (item,)
        key = x.axes.index(axis), start, stop, step
        return pick(call, x.local, x.axes, placement, key, lambda ids: ids[index])

    def plan() -> tuple[Placement, int]:
        return call.placement(placement.ranks[start:stop]), int((placement.mine < start).sum())

    new, first = call.memo((placement, start, stop), plan)
    return from_local(call, x.local.narrow(axis, first, new.count), x.axes, new)


def items_of(x: Tensor, index: Any) -> list[Any] | None:
    """One item for each axis, and None for each new one. A mask becomes its indices."""
    items: list[Any] = []
    for item in index if type(index) is tuple else (index,):
        if type(item) is list and item and all(type(i) is int for i in item):
            item = torch.tensor(item, device="cpu")
        if isinstance(item, Tensor) and item.dtype == torch.bool and item.ndim:
            items += [
                (item.shape[i], y) for i, y in enumerate(full_tensor(item).nonzero(as_tuple=True))
            ]
        elif isinstance(item, Tensor) and item.dtype in (torch.int64, torch.int32):
            items.append(full_tensor(item) if item.ndim else int(item))
        elif type(item) is slice:
            ends = (
                i if i is None else operator.index(i) for i in (item.start, item.stop, item.step)
            )
            items.append(slice(*ends))
        elif item is None or item is ... or type(item) is int:
            items.append(item)
        else:
            return None
    dots = [i for i, item in enumerate(items) if item is ...] or [len(items)]
    missing = x.ndim - sum(item is not None and item is not ... for item in items)
    if missing < 0 or len(dots) > 1:
        return None
    items[dots[0] : dots[0] + 1] = [_ALL] * missing
    for size, i in zip(x.shape, _places(items), strict=True):
        item = items[i]
        if type(item) is tuple:
            items[i] = item[1]
        if (
            (type(item) is tuple and item[0] != size)
            or (type(item) is int and not -size <= item < size)
            or (type(item) is slice and item.step is not None and item.step < 1)
        ):
            return None
    return items


def _places(items: list[Any]) -> list[int]:
    return [i for i, item in enumerate(items) if item is not None]


def _other_axis(call: SplitCall, x: Sharded, items: list[Any]) -> tuple[Axes, Any] | None:
    """A loop over tokens, such as a scan, runs on parts of another axis."""
    kept = [type(items[i]) is slice for i in _places(items)]
    labels = [axis if kept[axis] and axis not in x.axes else None for axis in range(x.ndim)]
    choice: Any = call.memo(
        ("loop", x.shape, x.axes, x.placement, *labels),
        lambda: choose(call, [x], [labels], labels, False),
    )
    return choice and tuple(choice)


def _basic(call: SplitCall, x: Sharded, items: list[Any]) -> Tensor:
    """Applies numbers, slices and new axes."""
    items, places = list(items), _places(items)
    token, length = items[places[x.axes[-1]]], x.shape[x.axes[-1]]
    # The first or last token of a hidden state is more likely pooled than the start of a loop.
    is_loop = type(token) is int and (0 < token < length - 1 or x.ndim > 3) and length > 1
    if is_loop and running.call and not x.placement.skips_padding:
        other = _other_axis(call, x, items) if x.numel() > MIN_TOKENS * x.placement.total else None
        if other is None:
            return full_tensor(x)[tuple(items)]  # type: ignore[no-any-return]
        if items[places[other[0][0]]] == _ALL:
            axis = sum(type(item) is not int for item in items[: places[other[0][0]]])
            return from_local(call, to_local(x, *other)[tuple(items)], (axis,), other[1])
        x = redistribute(x, call, *other)
    for axis in x.axes:
        if axis in x.axes:
            item, size = items[places[axis]], x.shape[axis]
            is_number = type(item) is int
            x = sliced(call, x, axis, slice(item % size, item % size + 1) if is_number else item)
            items[places[axis]] = 0 if is_number else _ALL
    if not is_split(x) or any(type(items[places[axis]]) is int for axis in x.axes):
        whole: Tensor = full_tensor(x)[tuple(items)]
        return whole
    axes = tuple(sum(type(item) is not int for item in items[: places[a]]) for a in x.axes)
    return from_local(call, x.local[tuple(items)], axes, x.placement)


@query("__getitem__")
def all_of_a_mask(op: Op) -> Any:
    """Models cut a mask to the length that it already has."""
    x, index = op.args
    if type(x) is Sharded and x.mask_info is not None and type(index) is tuple:
        if all(item is ... or type(item) is slice for item in index):
            expected = geometry.results(op.func, op.args, {})
            return x if expected and expected[0].shape == x.shape else NotImplemented
    return NotImplemented


@rule("__getitem__", "view")
def getitem(op: Op) -> Any:
    x, index = op.args
    if not is_split(x):
        if is_split(index) and index.dtype == torch.int64:  # a lookup in a table
            return from_local(op.call, full_tensor(x)[index.local], index.axes, index.placement)
        return NotImplemented
    if (items := items_of(x, index)) is None:
        return NotImplemented
    kept = [item for item in items if type(item) is not int]
    axes = [axis for axis, item in enumerate(kept) if isinstance(item, Tensor)]
    if axes and axes[-1] - axes[0] >= len(axes):  # their result would move to the front
        return NotImplemented
    y = _basic(op.call, x, [_ALL if isinstance(item, Tensor) else item for item in items])
    if not axes:
        return y
    indices = torch.broadcast_tensors(*(kept[axis].to(x.device) for axis in axes))
    sizes = y.shape[axes[0] : axes[-1] + 1]
    if not indices[0].numel() or any(map(_is_outside, indices, sizes)):
        whole = (_ALL,) * axes[0] + tuple(indices)
        return full_tensor(y)[whole] if indices[0].numel() else _none(y, axes, indices)
    flat = [index.flatten().long() % size for index, size in zip(indices, sizes, strict=True)]
    result = _rows(y, axes[0], flat).unflatten(axes[0], indices[0].shape)
    if is_split(result):
        views.unlink(result)
        # PyTorch iterates over `x` with a stride of 0 along the indexed axes, and over the indices.
        own = iter(x.stride())
        steps = [0 if item is None else next(own) for item in items]
        steps = [step for step, item in zip(steps, items, strict=True) if type(item) is not int]
        before, after, shape = steps[: axes[0]], steps[axes[-1] + 1 :], tuple(result.shape)
        source = shape, (*before, *[0] * indices[0].ndim, *after)
        index = shape, (*[0] * len(before), *indices[0].stride(), *[0] * len(after))
        result.strides = geometry.elementwise(shape, (source, index))
    return result


def _none(x: Tensor, axes: list[int], indices: Any) -> Tensor:
    """No rows, but with the history of `x`."""
    empty = x.flatten(axes[0], axes[-1]).narrow(axes[0], 0, 0)
    return empty.reshape(*x.shape[: axes[0]], *indices[0].shape, *x.shape[axes[-1] + 1 :]).clone()


def _is_outside(index: Tensor, size: int, least: int | None = None) -> bool:
    return bool(((index < (-size if least is None else least)) | (index >= size)).any())


def _rows(x: Tensor, axis: int, indices: list[Tensor]) -> Tensor:
    """Indexes adjacent axes from `axis` on."""
    last = axis + len(indices) - 1
    if len(indices) > 1 and is_split(x) and last > x.axes[-1]:  # one column of each row
        if len(indices[0]) <= 2 * x.shape[axis:last].numel():
            rows = _rows(x, axis, indices[:-1])
            sizes = [1 if a == axis + 1 else size for a, size in enumerate(rows.shape)]
            column = indices[-1].view([-1 if a == axis else 1 for a in range(rows.ndim)])
            return rows.gather(axis + 1, column.expand(sizes)).squeeze(axis + 1)
    flat = indices[0]
    for index, size in zip(indices[1:], x.shape[axis + 1 :], strict=False):
        flat = flat * size + index
    return x.flatten(axis, last).index_select(axis, flat)


@rule("__setitem__", "own")
def setitem(op: Op) -> Any:
    (x, index, value), call = op.args, op.call
    is_tensor = isinstance(value, Tensor)
    if not (is_tensor or isinstance(value, int | float)):
        return NotImplemented
    if isinstance(index, Tensor) and index.dtype == torch.bool and not is_tensor:
        if index.ndim == 0 or index.shape != x.shape[: index.ndim]:
            return NotImplemented
        x.masked_fill_(index[(..., *[None] * (x.ndim - index.ndim))], value)
        return None
    items = items_of(x, index)
    if items is None:
        return NotImplemented
    if any(isinstance(item, Tensor) for item in items):
        return _put_rows(op, x, items, value) if is_tensor else NotImplemented
    if any(type(items[_places(items)[axis]]) is int for axis in x.axes):
        if x.steps or (other := _other_axis(call, x, items)) is None:
            return NotImplemented
        adopt(x, redistribute(x, call, *other))
        views.written(x)
    own = [items[_places(items)[axis]] for axis in x.axes]
    if any(item.step not in (None, 1) or (len(own) == 2 and item != _ALL) for item in own):
        return NotImplemented
    target = _basic(call, x, items)
    if not is_split(target):  # it is empty
        return None
    if not is_tensor:
        target.local.fill_(value)
        return None
    while value.ndim > target.ndim and value.shape[0] == 1:
        value = value[0]
    pairs = zip(value.shape[::-1], target.shape[::-1], strict=False)
    if value.ndim > target.ndim or any(size not in (1, needed) for size, needed in pairs):
        return NotImplemented
    choice = tuple(axis - target.ndim for axis in target.axes), target.placement
    target.local.copy_(part(value, range(-value.ndim, 0), choice))
    return None


def _put_rows(op: Op, x: Sharded, items: list[Any], value: Tensor) -> Any:
    """`x[index] = value` along the split axis, as with the tokens of an expert."""
    (axis, *others), placement = x.axes, x.placement
    if others or len(items) != x.ndim or not isinstance(index := items.pop(axis), Tensor):
        return NotImplemented
    if index.ndim != 1 or not all(type(item) is slice and item == _ALL for item in items):
        return NotImplemented
    if value.shape != (*x.shape[:axis], len(index), *x.shape[axis + 1 :]) or not len(index):
        return NotImplemented
    if _is_outside(index := index.cpu().long(), placement.total):
        return NotImplemented
    sources = op.call.placement(placement.ranks[index])
    rows = upload(placement.rows[index[sources.mine]], x.device)
    x.local[(_ALL,) * axis + (rows,)] = to_local(value, x.axes, sources)
    return None


@rule("select narrow", "view")
def select(op: Op) -> Any:
    x, dim, expected = op.args[0], op.get(1, "dim"), geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim, items = dim % x.ndim, [_ALL] * x.ndim
    first = op.get(2, "index" if op.name == "select" else "start")
    first += x.shape[dim] * (first < 0)
    items[dim] = first if op.name == "select" else slice(first, first + expected[0].shape[dim])
    return _basic(op.call, x, items)


@rule("split chunk split_with_sizes tensor_split unbind", "view")
def pieces(op: Op) -> Any:
    x, expected = op.args[0], geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim = op.get(1 if op.name == "unbind" else 2, "dim", 0) % x.ndim
    if dim not in x.axes or (op.name == "unbind" and dim == x.axes[-1] and x.shape[dim] > 2):
        return along(op, [dim])
    if op.name == "unbind":
        return tuple(x.select(dim, i) for i in range(x.shape[dim]))
    if sum(each.shape[dim] for each in expected) != x.shape[dim]:  # they overlap
        return NotImplemented
    results, start = [], 0
    for each in expected:
        piece = sliced(op.call, x, dim, slice(start, start := start + each.shape[dim]))
        results.append(
            from_local(op.call, x.local[...], x.axes, x.placement) if piece is x else piece
        )
    return tuple(results)


@rule("index_select")
def index_select(op: Op) -> Any:
    x, index = op.args[0], op.get(2, "index")
    if not is_split(x) or len(dims := axes_of(x, op.get(1, "dim"))) > 1 or index.ndim != 1:
        return NotImplemented
    if dims[0] not in x.axes:
        return along(op, dims)
    index = full_tensor(index).cpu()
    if index.dtype not in (torch.int64, torch.int32) or _is_outside(index, x.shape[dims[0]], 0):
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
    if source.shape[axis : axis + 1] != index.shape or _is_outside(index, placement.total, 0):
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
