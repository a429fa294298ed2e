"""The strides that a result has in one process, and whether it is a view there.

They decide what `contiguous` and `reshape` copy, and the order in which random numbers are drawn.
"""

from __future__ import annotations

import functools
import numbers
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch import _compat

Strides = tuple[int, ...]

_CACHED = 4096
_results: dict[Any, list[Result] | None] = {}


class Result(NamedTuple):
    shape: torch.Size
    strides: Strides | None  # None if it is contiguous
    view_of: int | None  # the number of the tensor operand whose memory it shares
    is_operand: bool  # it is that operand itself


def dense(shape: Sequence[int], order: Sequence[int] | None = None) -> Strides:
    """The strides without gaps for axes in `order`, outermost first."""
    strides, step = [0] * len(shape), 1
    for axis in reversed(range(len(shape)) if order is None else order):
        strides[axis], step = step, step * max(shape[axis], 1)
    return tuple(strides)


def same_order(shape: Sequence[int], first: Sequence[int], second: Sequence[int]) -> bool:
    return all(n < 2 or a == b for n, a, b in zip(shape, first, second, strict=True))


def compact(shape: Sequence[int], strides: Sequence[int]) -> Strides | None:
    """The strides of a clone."""
    return elementwise(tuple(shape), ((tuple(shape), tuple(strides)),))


@functools.lru_cache(_CACHED)
@_compat.unrecorded
def elementwise(shape: Strides, operands: tuple[tuple[Strides, Strides], ...]) -> Strides | None:
    """The strides of a pointwise result, from a run on tensors with at most 2 indices per axis."""
    tiny = []
    for sizes, strides in operands:
        levels = sorted({0, *strides})
        steps = [2 ** levels.index(stride) // 2 for stride in strides]
        small = [min(size, 2) for size in sizes]
        tiny.append(torch.empty_strided(small, steps, dtype=torch.uint8, device="cpu"))
    probe = functools.reduce(operator.add, tiny[1:], tiny[0]) if tiny[1:] else tiny[0].clone()
    order = probe.stride()
    result = dense(shape, sorted(range(len(shape)), key=lambda axis: -order[axis]))
    return None if same_order(shape, result, dense(shape)) else result


def stand_in(x: Tensor, device: torch.device | str | None = None) -> Tensor:
    """An uninitialized tensor with the shape, the strides and the type of `x`."""
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype, device=device or x.device)


def results(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[Result] | None:
    """Those of a call on the meta device, or None if it cannot run there."""
    key = func, _key(args), _key(list(kwargs.items())) if kwargs else None
    if key not in _results:
        if len(_results) >= _CACHED:
            _results.clear()
        _results[key] = _run(func, args, kwargs)
    return _results[key]


def _key(value: Any) -> Any:
    kind = type(value)
    if kind is int or value is None:
        return value
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, tuple | list):
        return kind, *map(_key, value)
    if kind is slice:
        return kind, _key(value.start), _key(value.stop), _key(value.step)
    return kind, value if isinstance(value, _SCALARS) else object()  # which equals no other key


_SCALARS = numbers.Number, str, torch.dtype, torch.memory_format, torch.device, type(...)


@_compat.unrecorded
def _run(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[Result] | None:
    operands: list[Tensor] = []

    def meta(x: Tensor) -> Tensor:
        operands.append(stand_in(x, "meta"))
        return operands[-1]

    try:
        with torch.no_grad():
            args, kwargs = _compat.tree_map_only(Tensor, meta, (tuple(args), kwargs))
            value = func(*args, **kwargs)
    except Exception:  # the real call raises if the arguments are invalid
        return None
    found = []
    for y in value if isinstance(value, tuple | list) else [value]:
        if not isinstance(y, Tensor) or y.device.type != "meta":
            return None
        shared = next((i for i, x in enumerate(operands) if _compat.is_alias(x, y)), None)
        same = shared is not None and y is operands[shared]
        found.append(Result(y.shape, None if y.is_contiguous() else y.stride(), shared, same))
    return found
