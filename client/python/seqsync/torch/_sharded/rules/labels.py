"""Runs an operator on parts, given a label for each axis of its operands and results.

Axes with the same label are split alike. The label None marks an axis that the operator mixes.
A label that the result lacks is summed over.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.tensor import (
    Sharded,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)
from seqsync.torch._transport.memory import upload

Labels = Sequence[Hashable]


class Choice(NamedTuple):
    """How an operator is split: the labels of the split axes, and which rank computes what."""

    labels: tuple[Hashable, ...]
    placement: Placement


def parse_terms(
    terms: Iterable[str], tensors: Sequence[Tensor], results: Iterable[str]
) -> tuple[list[Labels], list[Labels]]:
    """The labels of the operands and of the results, from terms as in `einsum`. `*` is None."""

    def labels(term: str, ndim: int) -> Labels:
        before, dots, after = term.partition("...")
        own = [*before, *(range(len(term) - 3 - ndim, 0) if dots else ()), *after]
        return [None if label == "*" else label for label in own]

    inputs = [labels(term, x.ndim) for term, x in zip(terms, tensors, strict=False)]
    dots = len({label for own in inputs for label in own if isinstance(label, int)})
    return inputs, [labels(term, len(term) - 3 + dots) for term in results]


def choose(
    call: SplitCall, tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels, heavy: bool
) -> Choice | None:
    """The labels to split by, which moves the least. A `heavy` operator needs balanced parts."""
    sizes: dict[Hashable, int] = {}
    for x, own in zip(tensors, labels, strict=True):
        for label, size in zip(own, x.shape, strict=True):
            if size != 1 and label is not None and sizes.setdefault(label, size) != size:
                return None
    parts = [
        (x, own, tuple(own[axis] for axis in x.axes))
        for x, own in zip(tensors, labels, strict=True)
        if is_split(x)
    ]

    def fits(names: tuple[Hashable, ...], placement: Placement) -> bool:
        if None in names or tuple(sizes.get(name, 1) for name in names) != placement.shape:
            return False
        if len(names) == 1:
            return True
        ordered = [label for label in out if label in names] == list(names)
        return ordered and all(names[1] in own for own in labels if names[0] in own)

    def is_slow(placement: Placement) -> bool:
        return heavy and not placement.balanced and placement.total >= MIN_TOKENS

    options = [Choice(names, x.placement) for x, _, names in parts if fits(names, x.placement)]
    if not parts:
        return None
    if options and options[:1] * len(parts) == options:
        if options[0][0][0] in out and not is_slow(options[0][1]):
            return options[0]
    options += [
        Choice((name,), call.blocks(n)) for name, n in sizes.items() if n >= call.group.size
    ]

    def cost(option: Choice) -> tuple[float, ...]:
        names, placement = option
        moved = 0.0 if names[0] in out else 2.0 * math.prod(sizes.get(x, 1) for x in out)
        for x, own, local in parts:
            has = all(name in own and x.shape[own.index(name)] > 1 for name in names)
            if local != names or x.placement != placement:
                moved += x.numel() / (call.group.size if has else 1)
        fills = any(x.placement.skips_padding for x, _, _ in parts) and not placement.skips_padding
        longest = -placement.total if heavy else 0
        return (
            fills,
            is_slow(placement),
            moved,
            not placement.planned,
            -len(names),
            not placement.balanced,
            longest,
        )

    return min(options, key=cost, default=None)


def part(x: Tensor, own: Labels, choice: tuple[tuple[Hashable, ...], Placement]) -> Tensor:
    """What this rank needs of the operand `x`."""
    names, placement = choice
    axes = {
        i: own.index(name)
        for i, name in enumerate(names)
        if name in own and x.shape[own.index(name)] == placement.shape[i]
    }
    if len(axes) == len(names):
        result: Tensor = to_local(x, tuple(axes.values()), placement)
    elif not axes:
        result = full_tensor(x)
    else:  # it is broadcast along one of two axes
        ((i, axis),) = axes.items()
        rows = torch.index_select(full_tensor(x), axis, upload(placement.coordinates[i], x.device))
        result = rows.transpose(axis, own.index(names[1]))
    return result


def run_parts(
    call: SplitCall,
    run: Callable[..., Any],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    outs: Sequence[Labels],
    choice: Choice,
) -> Any:
    """The last of `outs` also holds for further results. A result may lack the axes of None."""
    names, placement = choice
    result = run(*(part(x, own, choice) for x, own in zip(tensors, labels, strict=True)))
    if names[0] not in outs[0]:
        return moves.add_up(call, result)

    def wrap(y: Any, out: Labels) -> Any:
        if not isinstance(y, Tensor):
            return y
        if type(x := tensors[0]) is Sharded and y is x.local:
            return x
        out = [label for label in out if label is not None] if y.ndim < len(out) else out
        return from_local(call, y, tuple(map(out.index, names)), placement)

    if not isinstance(result, tuple | list):
        return wrap(result, outs[0])
    return type(result)([wrap(y, outs[min(i, len(outs) - 1)]) for i, y in enumerate(result)])


def run_on_shards(
    op: Op,
    run: Callable[..., Any],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    out: Labels,
    heavy: bool = False,
) -> Any:
    choice = choose(op.call, tensors, labels, out, heavy)
    if op.writes and choice is not None:
        x = tensors[0]
        assert is_split(x)
        names = tuple(labels[0][axis] for axis in x.axes)
        choice = None if None in names or 1 in x.placement.shape else Choice(names, x.placement)
    elif choice is not None and choice[0][0] not in out:  # zeros may not be what padding adds
        choice = Choice(choice.labels, moves.with_padding(op.call, choice.placement))
    if choice is None:
        return NotImplemented
    return run_parts(op.call, run, tensors, labels, [out], choice)


def along(op: Op, mixed: Iterable[int]) -> Any:
    """An operator that mixes the axes `mixed` of its first argument, and needs the others whole."""
    x = op.args[0]
    if not is_split(x):
        return NotImplemented
    hidden = set(mixed)
    labels = [None if axis in hidden else axis for axis in range(x.ndim)]
    return run_on_shards(op, op.run, [x], [labels], labels)


def axes_of(x: Tensor, dims: Any) -> list[int]:
    """The axes that an argument `dim` names. An invalid one names all, so that PyTorch raises."""
    listed = [dims] if isinstance(dims, int) else dims
    if not isinstance(listed, tuple | list) or not listed:
        return list(range(x.ndim))
    if not all(isinstance(dim, int) and -x.ndim <= dim < x.ndim for dim in listed):
        return list(range(x.ndim))
    return [dim % x.ndim for dim in listed]


def start_split(call: SplitCall, x: Tensor, axes: Iterable[int]) -> Tensor:
    """Begins to split a whole tensor along the longest of `axes`. That needs no communication."""
    if type(x) is not Sharded or x.placement is not None or not running.call:
        return x
    axis = max(axes, key=lambda axis: (x.shape[axis], axis), default=None)
    if axis is None or x.shape[axis] < max(MIN_TOKENS, call.group.size):
        return x
    return redistribute(x, call, (axis,), call.blocks(x.shape[axis]))
