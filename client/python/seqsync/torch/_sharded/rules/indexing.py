"""`x[index]`, `x[index] = value`, and the operators that slice, such as `narrow` and `split`.

An index refers to the whole tensor, so along a split axis it cannot be applied to the shard as it
is. `normalize_index` first spells it out, with an item for each axis. If `x` has axes
(samples, tokens, channels) and is split along its tokens:

    x[..., :8]    slices each shard
    x[:, 1:]      drops a row on one rank, and gets a new placement
    x[:, 0]       gathers that one row, and is whole
    x[:, ids]     becomes `index_select`; see rows.py

As in NumPy, numbers, slices and None are *basic* indices, and tensors are *advanced* ones.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op, query, rule
from seqsync.torch._sharded.placement import Axes, Split
from seqsync.torch._sharded.rules.labels import (
    Choice,
    along,
    choose,
    local_operand,
)
from seqsync.torch._sharded.rules.rows import (
    is_outside,
    locate_rows,
    sliced,
    view_along,
)
from seqsync.torch._sharded.semantics import geometry, views
from seqsync.torch._sharded.semantics.subscripts import (
    ALL,
    Item,
    normalize_index,
    positions_of,
)
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    adopt,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    split_of,
    to_local,
)


def _result_axis(items: list[Item], position: int) -> int:
    """Returns the result's axis for the item at `position`. Each number before it drops an axis."""
    return sum(type(item) is not int for item in items[:position])


def _drops_split_axis(x: Sharded, items: list[Item], positions: list[int]) -> bool:
    """Returns whether a number indexes one of the split axes of `x`."""
    return any(type(items[positions[axis]]) is int for axis in x.axes)


def _is_token_loop(x: SplitTensor, token: Item) -> bool:
    """Returns whether the index `token` is likely a step of a loop over tokens, such as a scan."""
    length = x.shape[x.axes[-1]]
    if type(token) is not int or length <= 1:
        return False
    # The first or last token of a hidden state is more likely pooled than the start of a loop.
    return 0 < token < length - 1 or x.ndim > 3


def _split_for_loop(call: SplitCall, x: SplitTensor, items: list[Item]) -> Split | None:
    """Returns a split along another axis that `items` keep, if one is long enough.

    A loop over tokens then runs on shards of that axis, and does not gather each token.
    """
    labels = []
    for axis, position in enumerate(positions_of(items)):
        can_split = type(items[position]) is slice and axis not in x.axes
        labels.append(axis if can_split else None)
    key = "loop", x.shape, x.axes, x.placement, *labels
    choice = call.memo(key, lambda: choose(call, [x], [labels], labels, False))
    if choice is None:
        return None
    return Split(cast(Axes, choice.labels), choice.placement)


def _basic_index(call: SplitCall, x: SplitTensor, items: list[Item]) -> Tensor:
    """Returns `x[items]`, where the items are numbers, slices and new axes."""
    positions = positions_of(items)
    token = items[positions[x.axes[-1]]]
    if not _is_token_loop(x, token) or not running.call or x.placement.skips_padding:
        return _index_shards(call, x, items, positions)

    has_wide_rows = x.numel() > MIN_TOKENS * x.placement.total
    split = _split_for_loop(call, x, items) if has_wide_rows else None
    if split is None:
        return _index_whole(x, items)
    position = positions[split.axes[0]]
    if items[position] == ALL:
        local = to_local(x, split.axes, split.placement)[tuple(items)]
        return from_local(call, local, (_result_axis(items, position),), split.placement)
    return _index_shards(call, redistribute(x, call, split.axes, split.placement), items, positions)


def _index_shards(call: SplitCall, x: Sharded, items: list[Item], positions: list[int]) -> Tensor:
    """Slices `x` along its split axes, and then applies the remaining basic items to the shard."""
    remaining = list(items)
    for axis in x.axes:
        if not is_split(x) or axis not in x.axes:  # the previous slice has changed the split
            continue
        position = positions[axis]
        item = items[position]
        if type(item) is int:
            row = item % x.shape[axis]
            x = sliced(call, x, axis, slice(row, row + 1))
            remaining[position] = 0
        else:
            x = sliced(call, x, axis, cast(slice, item))
            remaining[position] = ALL

    if not is_split(x) or _drops_split_axis(x, remaining, positions):
        return _index_whole(x, remaining)
    axes = tuple(_result_axis(remaining, positions[axis]) for axis in x.axes)
    return from_local(call, x.local[tuple(remaining)], axes, x.placement)


def _index_whole(x: Tensor, items: Sequence[Item]) -> Tensor:
    """Gathers `x`, and returns `x[items]` as a plain tensor."""
    whole: Tensor = full_tensor(x)
    return whole[tuple(items)]


@query("__getitem__")
def all_of_a_mask(op: Op) -> object:
    """Keeps a mask deferred when a model cuts it to the length that it already has."""
    x, index = op.args
    if type(x) is not Sharded or x.mask_info is None or type(index) is not tuple:
        return NotImplemented
    if not all(item is ... or type(item) is slice for item in index):
        return NotImplemented
    expected = geometry.results(op.func, op.args, {})
    return x if expected and expected[0].shape == x.shape else NotImplemented


@rule("__getitem__", "view")
def getitem(op: Op) -> object:
    """Returns `x[index]`, where either of the two may be split."""
    x, index = op.args
    if not is_split(x):
        if is_split(index) and index.dtype == torch.int64:  # a lookup in a table
            return from_local(op.call, full_tensor(x)[index.local], index.axes, index.placement)
        return NotImplemented
    items = normalize_index(x, index)
    if items is None:
        return NotImplemented
    if any(isinstance(item, Tensor) for item in items):
        return _advanced_index(op.call, x, items)
    positions = positions_of(items)
    if all(items[positions[axis]] == ALL for axis in x.axes):
        axes = tuple(_result_axis(items, positions[axis]) for axis in x.axes)
        return op.decide(_index_other_axes, tuple(items), axes)
    return _basic_index(op.call, x, items)


def _index_other_axes(op: Op, items: tuple[Item, ...], axes: Axes) -> Tensor:
    """Applies basic items that keep all of the split axes, which become `axes`."""
    x = op.args[0]
    return from_local(op.call, x.local[items], axes, x.placement)


def _advanced_index(call: SplitCall, x: SplitTensor, items: list[Item]) -> object:
    """Applies the basic items, and then the tensors. Declines unless the tensors are adjacent."""
    basic_items = list(items)
    tensors = {}  # by their axis after basic indexing
    for position, item in enumerate(items):
        if isinstance(item, Tensor):
            tensors[_result_axis(items, position)] = item
            basic_items[position] = ALL
    first = min(tensors)
    last = max(tensors)
    if last - first >= len(tensors):  # their result would move to the front
        return NotImplemented

    y = _basic_index(call, x, basic_items)
    indices = torch.broadcast_tensors(*(index.to(x.device) for index in tensors.values()))
    index_shape = indices[0].shape
    if not index_shape.numel():
        return _select_nothing(y, first, last, index_shape)
    sizes = y.shape[first : last + 1]
    if any(map(is_outside, indices, sizes)):  # PyTorch reports it
        return _index_whole(y, (ALL,) * first + tuple(indices))

    flat = [index.flatten().long() % size for index, size in zip(indices, sizes, strict=True)]
    result = _select_rows(y, first, flat).unflatten(first, index_shape)
    if is_split(result):
        views.unlink(result)  # advanced indexing gives a copy
        strides = _kept_strides(x, items)
        result.strides = _advanced_strides(
            tuple(result.shape), strides[:first], indices[0], strides[last + 1 :]
        )
    return result


def _kept_strides(x: Tensor, items: list[Item]) -> list[int]:
    """Returns the strides of the axes of `x` that no number drops, with 0 for each new axis."""
    strides = iter(x.stride())
    kept = []
    for item in items:
        stride = 0 if item is None else next(strides)
        if type(item) is not int:
            kept.append(stride)
    return kept


def _advanced_strides(
    shape: tuple[int, ...], before: list[int], index: Tensor, after: list[int]
) -> geometry.Strides | None:
    """Returns the strides that the result of advanced indexing has in one process.

    PyTorch iterates over the index, and over the source with a stride of 0 along the indexed axes.
    `before` and `after` are the source's strides on either side of those axes.
    """
    source_strides = tuple(before + [0] * index.ndim + after)
    index_strides = (0,) * len(before) + index.stride() + (0,) * len(after)
    return geometry.elementwise(shape, ((shape, source_strides), (shape, index_strides)))


def _select_nothing(x: Tensor, first: int, last: int, index_shape: torch.Size) -> Tensor:
    """Returns an empty selection from the axes `first` to `last`, with the history of `x`."""
    empty = x.flatten(first, last).narrow(first, 0, 0)
    return empty.reshape(*x.shape[:first], *index_shape, *x.shape[last + 1 :]).clone()


def _select_rows(x: Tensor, axis: int, indices: list[Tensor]) -> Tensor:
    """Indexes adjacent axes from `axis` on, each with a vector of non-negative indices."""
    last = axis + len(indices) - 1
    picks_columns = len(indices) > 1 and is_split(x) and last > x.axes[-1]
    if picks_columns and len(indices[0]) <= 2 * math.prod(x.shape[axis:last]):
        # As in `logits[tokens, labels]`: select the rows, and then one column of each.
        rows = _select_rows(x, axis, indices[:-1])
        sizes = list(rows.shape)
        sizes[axis + 1] = 1
        columns = view_along(indices[-1], axis, rows.ndim).expand(sizes)
        return rows.gather(axis + 1, columns).squeeze(axis + 1)

    flat_index = indices[0]
    for index, size in zip(indices[1:], x.shape[axis + 1 :], strict=False):
        flat_index = flat_index * size + index
    return x.flatten(axis, last).index_select(axis, flat_index)


@rule("__setitem__", "own")
def setitem(op: Op) -> object:
    """Runs `x[index] = value` on the shards. Like its helpers, it returns None on success."""
    x, index, value = op.args
    is_tensor = isinstance(value, Tensor)
    if not (is_tensor or isinstance(value, int | float)):
        return NotImplemented
    is_mask = isinstance(index, Tensor) and index.dtype == torch.bool
    if is_mask and (not is_tensor or _is_one_row(x, index, value)):
        return _fill_masked(x, index, value)
    items = normalize_index(x, index)
    if items is None:
        return NotImplemented
    if indices := sum(isinstance(item, Tensor) for item in items):
        put = _put_rows if indices == 1 else _put_tokens
        return put(op.call, x, items, value) if is_tensor else NotImplemented
    return _put_slice(op.call, x, items, value)


def _is_one_row(x: Tensor, mask: Tensor, value: Tensor) -> bool:
    """Returns whether `x[mask] = value` writes the same to all rows, as SpecAugment does."""
    row = x.shape[mask.ndim :]
    return value.dtype == x.dtype and geometry.broadcasts_to(value, row)


def _fill_masked(x: Tensor, mask: Tensor, value: Tensor | float) -> object:
    """Runs `x[mask] = value`, where the mask covers the leading axes of `x`."""
    if mask.ndim == 0 or mask.shape != x.shape[: mask.ndim]:
        return NotImplemented
    new_axes = (None,) * (x.ndim - mask.ndim)
    mask = mask[(..., *new_axes)].to(x.device)
    if isinstance(value, Tensor):
        x.copy_(torch.where(mask, value, x))
    else:
        x.masked_fill_(mask, value)
    return None


def _put_slice(call: SplitCall, x: SplitTensor, items: list[Item], value: Tensor | float) -> object:
    """Runs `x[items] = value` for basic items, by writing to a view of the shard."""
    positions = positions_of(items)
    if _drops_split_axis(x, items, positions):
        # A loop fills `x` token by token. Unless it is a view, it can change its split axis.
        split = None if x.steps else _split_for_loop(call, x, items)
        if split is None:
            return NotImplemented
        adopt(x, redistribute(x, call, split.axes, split.placement))
        views.written(x)

    for axis in x.axes:
        item = cast(slice, items[positions[axis]])
        shares_memory = item == ALL if len(x.axes) == 2 else item.step in (None, 1)
        if not shares_memory:
            return NotImplemented
    target = _basic_index(call, x, items)
    if not is_split(target):  # it is empty
        return None
    if isinstance(value, Tensor):
        return _copy_broadcast(target, value)
    target.local.fill_(value)
    return None


def _copy_broadcast(target: SplitTensor, value: Tensor) -> object:
    """Copies `value` to `target`. An assignment also allows extra leading axes of size 1."""
    while value.ndim > target.ndim and value.shape[0] == 1:
        value = value[0]
    if not geometry.broadcasts_to(value, target.shape):
        return NotImplemented
    # Broadcasting aligns the last axes, so the labels count from the end.
    choice = Choice(tuple(axis - target.ndim for axis in target.axes), target.placement)
    target.local.copy_(local_operand(value, range(-value.ndim, 0), choice))
    return None


def _put_rows(call: SplitCall, x: SplitTensor, items: list[Item], value: Tensor) -> object:
    """Runs `x[index] = value` along one axis, as with the tokens of an expert or of a KV cache."""
    if len(x.axes) > 1 or len(items) != x.ndim:
        return NotImplemented
    axis = [isinstance(item, Tensor) for item in items].index(True)
    index = items[axis]
    if not isinstance(index, Tensor) or index.ndim != 1:
        return NotImplemented
    other_items = items[:axis] + items[axis + 1 :]
    if not all(type(item) is slice and item == ALL for item in other_items):
        return NotImplemented
    selected_shape = *x.shape[:axis], len(index), *x.shape[axis + 1 :]
    if value.shape != selected_shape or not len(index):
        return NotImplemented
    index = index.cpu().long()
    if is_outside(index, x.shape[axis]):
        return NotImplemented
    if axis not in x.axes:
        x.local[tuple(items)] = to_local(value, x.axes, x.placement)
        return None

    value_placement, rows = locate_rows(call, x.placement, index, x.device)
    x.local[(ALL,) * axis + (rows,)] = to_local(value, x.axes, value_placement)
    return None


def _put_tokens(call: SplitCall, x: SplitTensor, items: list[Item], value: Tensor) -> object:
    """Runs `x[samples, tokens] = value`, as when a mask selects the tokens of images in a text."""
    samples, tokens, *others = items
    if not (isinstance(samples, Tensor) and isinstance(tokens, Tensor)):
        return NotImplemented
    keeps_other_axes = all(type(item) is slice and item == ALL for item in others)
    if x.axes not in ((0,), (1,), (0, 1)) or not keeps_other_axes:
        return NotImplemented
    count = len(samples)
    if not count or {samples.shape, tokens.shape} != {(count,)}:
        return NotImplemented
    if value.shape != (count, *x.shape[2:]) or value.dtype != x.dtype:
        return NotImplemented
    samples, tokens = samples.cpu().long(), tokens.cpu().long()
    if is_outside(samples, x.shape[0]) or is_outside(tokens, x.shape[1]):
        return NotImplemented

    index = samples % x.shape[0] * x.shape[1] + tokens % x.shape[1]
    target = moves.widen(call, split_of(x), (0, 1), x.shape)
    value_placement, rows = locate_rows(call, target, index, x.device)
    if value_placement.skips_padding:
        return NotImplemented
    length = max(x.local.shape[1], 1)
    x.local[rows // length, rows % length] = to_local(value, (0,), value_placement)
    return None


@rule("select narrow", "view")
def select(op: Op) -> object:
    """Both operators are basic indexing along one axis."""
    x = op.args[0]
    expected = geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim = op.get(1, "dim") % x.ndim
    first = op.get(2, "index" if op.name == "select" else "start")
    if first < 0:
        first += x.shape[dim]
    items: list[Item] = [ALL] * x.ndim
    items[dim] = first if op.name == "select" else slice(first, first + expected[0].shape[dim])
    return _basic_index(op.call, x, items)


@rule("unbind", "view")
def unbind(op: Op) -> object:
    """Unbinding the tokens starts a loop over them, so the split moves to another axis."""
    x = op.args[0]
    expected = geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim = op.get(1, "dim", 0) % x.ndim
    is_token_loop = dim == x.axes[-1] and x.shape[dim] > 2
    if dim not in x.axes or is_token_loop:
        return along(op, [dim])
    return tuple(x.select(dim, i) for i in range(x.shape[dim]))


@rule("split chunk split_with_sizes tensor_split", "view")
def pieces(op: Op) -> object:
    """Along a split axis, each piece is a slice whose length comes from the meta device."""
    x = op.args[0]
    expected = geometry.results(op.func, op.args, op.kwargs)
    if not is_split(x) or expected is None:
        return NotImplemented
    dim = op.get(2, "dim", 0) % x.ndim
    if dim not in x.axes:
        return along(op, [dim])
    lengths = [result.shape[dim] for result in expected]
    if sum(lengths) != x.shape[dim]:  # the pieces overlap
        return NotImplemented

    results = []
    start = 0
    for length in lengths:
        piece = sliced(op.call, x, dim, slice(start, start + length))
        if piece is x:  # PyTorch returns a new view even then
            piece = from_local(op.call, x.local[...], x.axes, x.placement)
        results.append(piece)
        start += length
    return tuple(results)
