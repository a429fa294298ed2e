"""The strides that a result has in one process, and whether it is a view there.

They decide what `contiguous` and `reshape` copy, and the order in which random numbers are drawn.
A shard cannot tell, so the operator runs on meta tensors with the whole shapes:

    (y,) = results(Tensor.transpose, (x, 0, 1), {})  # `x` has the shape (8, 4)
    y.strides  # (1, 4)
    y.view_of  # 0, which is `x`
"""

from __future__ import annotations

import functools
import itertools
import numbers
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat

Strides = tuple[int, ...]

_CACHED = 4096
_results: dict[object, list[ResultGeometry] | None] = {}


class ResultGeometry(NamedTuple):
    """Describes a tensor that an operator returns in one process."""

    shape: torch.Size
    strides: Strides | None  # None if it is contiguous
    view_of: int | None  # the number of the tensor operand whose memory it shares
    is_operand: bool  # it is that operand itself


def dense(shape: Sequence[int], order: Sequence[int] | None = None) -> Strides:
    """Returns the strides of a dense tensor whose axes lie in `order`, outermost first."""
    strides = [0] * len(shape)
    step = 1
    for axis in reversed(range(len(shape)) if order is None else order):
        strides[axis] = step
        step *= max(shape[axis], 1)
    return tuple(strides)


def resized(shape: Sequence[int], axes: Sequence[int], sizes: Sequence[int]) -> list[int]:
    """Returns `shape` with other `sizes` along `axes`, such as those of this rank's shard."""
    result = list(shape)
    for axis, size in zip(axes, sizes, strict=True):
        result[axis] = size
    return result


def broadcasts_to(x: Tensor, shape: Sequence[int]) -> bool:
    pairs = zip(reversed(x.shape), reversed(shape), strict=False)
    return x.ndim <= len(shape) and all(size in (1, needed) for size, needed in pairs)


def same_order(shape: Sequence[int], first: Sequence[int], second: Sequence[int]) -> bool:
    """Whether two sets of strides put each element of `shape` at the same offset."""
    return all(n < 2 or a == b for n, a, b in zip(shape, first, second, strict=True))


def compact(shape: Sequence[int], strides: Sequence[int]) -> Strides | None:
    """Returns the strides of a clone, or None if it is contiguous."""
    return elementwise(tuple(shape), ((tuple(shape), tuple(strides)),))


def elementwise(shape: Strides, operands: tuple[tuple[Strides, Strides], ...]) -> Strides | None:
    """Returns the strides of a pointwise result, or None if it is contiguous.

    `operands` has the shape and the strides of each operand. PyTorch itself orders the axes, in a
    run on small tensors.
    """
    try:
        return _cached_elementwise(shape, operands)
    except TypeError:  # the symbolic sizes of a rehearsal have no hash
        return _elementwise(shape, operands)


def _elementwise(shape: Strides, operands: tuple[tuple[Strides, Strides], ...]) -> Strides | None:
    order = _strides_of_sum(tuple(_miniature(sizes, strides) for sizes, strides in operands))
    result = dense(shape, sorted(range(len(shape)), key=lambda axis: -order[axis]))
    return None if same_order(shape, result, dense(shape)) else result


_cached_elementwise = functools.lru_cache(_CACHED)(_elementwise)


@functools.lru_cache(_CACHED)
@compat.unrecorded
def _strides_of_sum(operands: tuple[tuple[Strides, Strides], ...]) -> Strides:
    first, *others = (torch.empty_strided(*x, dtype=torch.uint8, device="cpu") for x in operands)
    probe = functools.reduce(operator.add, others, first) if others else first.clone()
    return probe.stride()


def _miniature(shape: Sequence[int], strides: Strides) -> tuple[Strides, Strides]:
    """Returns a shape with at most 2 indices per axis, and strides that compare as `strides` do."""
    levels = [stride for stride, _ in itertools.groupby(sorted([0, *strides]))]
    small_strides = [2 ** levels.index(stride) // 2 for stride in strides]  # 0, 1, 2, 4, ...
    small_shape = [2 if size >= 2 else int(size) for size in shape]
    return tuple(small_shape), tuple(small_strides)


def stand_in(x: Tensor, device: torch.device | str | None = None) -> Tensor:
    """Returns an uninitialized tensor with the shape, the strides and the type of `x`."""
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=device or x.device)


def results(
    func: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> list[ResultGeometry] | None:
    """Describes the results of a call, or returns None if it cannot run on the meta device."""
    key = func, _key(args), _key(list(kwargs.items())) if kwargs else None
    try:
        is_known = key in _results
    except TypeError:  # symbolic sizes have no hash, and need the fake tensors of their rehearsal
        return _run(func, args, kwargs)
    if not is_known:
        if len(_results) >= _CACHED:
            _results.clear()
        _results[key] = _run_unrecorded(func, args, kwargs)
    return _results[key]


def _key(value: object) -> object:
    """Returns the properties of an argument that can affect the strides of a result."""
    kind = type(value)
    if kind is int or value is None or kind is torch.SymInt:
        return value
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, tuple | list):
        return kind, *map(_key, value)
    if isinstance(value, slice):
        return kind, _key(value.start), _key(value.stop), _key(value.step)
    if isinstance(value, _SCALARS):
        return kind, value
    return kind, object()  # which equals no other key


_SCALARS = numbers.Number, str, torch.dtype, torch.memory_format, torch.device, type(...)


def _run(
    func: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> list[ResultGeometry] | None:
    operands: list[Tensor] = []

    def meta(x: Tensor) -> Tensor:
        operands.append(stand_in(x, "meta"))
        return operands[-1]

    try:
        with torch.no_grad():
            args, kwargs = compat.tree_map_only(Tensor, meta, (tuple(args), kwargs))
            value = func(*args, **kwargs)
    except Exception:  # the real call raises if the arguments are invalid
        return None
    found = []
    for y in value if isinstance(value, tuple | list) else [value]:
        if not isinstance(y, Tensor) or y.device.type != "meta":
            return None
        found.append(_describe(y, operands))
    return found


_run_unrecorded = compat.unrecorded(_run)


def _describe(y: Tensor, operands: list[Tensor]) -> ResultGeometry:
    strides = None if y.is_contiguous() else y.stride()
    for i, x in enumerate(operands):
        if compat.is_alias(x, y):
            return ResultGeometry(y.shape, strides, view_of=i, is_operand=y is x)
    return ResultGeometry(y.shape, strides, view_of=None, is_operand=False)
