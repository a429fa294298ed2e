"""Operators that select, repeat or overwrite rows. A selected row stays on its rank."""

from __future__ import annotations

import operator
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded import geometry, views
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op, query, rule
from seqsync.torch._sharded.placement import Axes
from seqsync.torch._sharded.rules.labels import (
    along,
    choose,
    part,
)
from seqsync.torch._sharded.rules.rows import ALL, is_outside, sliced
from seqsync.torch._sharded.tensor import (
    Sharded,
    adopt,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)
from seqsync.torch._transport.memory import upload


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
    items[dots[0] : dots[0] + 1] = [ALL] * missing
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
        if items[places[other[0][0]]] == ALL:
            axis = sum(type(item) is not int for item in items[: places[other[0][0]]])
            return from_local(call, to_local(x, *other)[tuple(items)], (axis,), other[1])
        x = redistribute(x, call, *other)
    for axis in x.axes:
        if axis in x.axes:
            item, size = items[places[axis]], x.shape[axis]
            is_number = type(item) is int
            x = sliced(call, x, axis, slice(item % size, item % size + 1) if is_number else item)
            items[places[axis]] = 0 if is_number else ALL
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
    y = _basic(op.call, x, [ALL if isinstance(item, Tensor) else item for item in items])
    if not axes:
        return y
    indices = torch.broadcast_tensors(*(kept[axis].to(x.device) for axis in axes))
    sizes = y.shape[axes[0] : axes[-1] + 1]
    if not indices[0].numel() or any(map(is_outside, indices, sizes)):
        whole = (ALL,) * axes[0] + tuple(indices)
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
    if any(item.step not in (None, 1) or (len(own) == 2 and item != ALL) for item in own):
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
    if index.ndim != 1 or not all(type(item) is slice and item == ALL for item in items):
        return NotImplemented
    if value.shape != (*x.shape[:axis], len(index), *x.shape[axis + 1 :]) or not len(index):
        return NotImplemented
    if is_outside(index := index.cpu().long(), placement.total):
        return NotImplemented
    sources = op.call.placement(placement.ranks[index])
    rows = upload(placement.rows[index[sources.mine]], x.device)
    x.local[(ALL,) * axis + (rows,)] = to_local(value, x.axes, sources)
    return None


@rule("select narrow", "view")
def select(op: Op) -> Any:
    x, dim, expected = op.args[0], op.get(1, "dim"), geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim, items = dim % x.ndim, [ALL] * x.ndim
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
