"""Runs an operator on shards, given a label for each axis of its operands and results.

Most rules face the same questions: along which axis can the operator be split, which operands must
move for that, and how is the result sharded? A rule answers them all by labelling the axes, as
`einsum` does:

- Axes with the same label are split alike. Any hashable value is a label.
- The label None marks an axis that the operator mixes, so every rank needs all of it.
- A label that the result lacks is summed over.

For example, this is a rule for the product of two matrices:

    @rule("mm")
    def mm(op):
        labels = [["i", "k"], ["k", "j"]]
        return run_on_shards(op, op.run_on, op.tensors(), labels, ["i", "j"])

If the split is along "i", each rank multiplies its rows by the whole second matrix, and the result
is sharded by rows. If it is along "k", the ranks add up their products. Axes that broadcast are
labelled from the end, as -2 and -1, so that they match between operands with different `ndim`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Hashable, Iterable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, running
from seqsync.torch._sharded.operators import SEQUENCES, Op, each_tensor
from seqsync.torch._sharded.placement import REPLICATED, Axes, Placement, SplitOrWhole
from seqsync.torch._sharded.tensor import (
    Sharded,
    SplitTensor,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)
from seqsync.torch._transport.memory import upload

Labels = Sequence[Hashable]  # one for each axis of a tensor
_Sizes = dict[Hashable, int]  # the length of the axes with each label, unless it is 1

_ELLIPSIS = "..."


class Choice(NamedTuple):
    """How an operator is split: the labels of the split axes, and which rank computes what."""

    labels: tuple[Hashable, ...]
    placement: Placement


class _SplitOperand(NamedTuple):
    """An operand that is split already, and so costs communication if it has to move."""

    tensor: SplitTensor
    labels: Labels
    choice: Choice  # with which it stays where it is


class _Cost(NamedTuple):
    """The drawbacks of a choice. Tuples compare in order, so the gravest comes first."""

    computes_skipped_padding: bool
    is_slow: bool
    elements_moved: float
    negative_basis: int
    has_one_axis: bool
    is_unbalanced: bool
    negative_length: int  # a heavy operator prefers the longest axis


def run_on_shards(
    op: Op,
    run: Callable[..., object],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    out: Labels,
    heavy: bool = False,
) -> Any:
    """Returns the result of `op` from a run on shards, or `NotImplemented` if no split fits.

    `run` computes the operator on plain tensors, one for each of `tensors`. `labels` labels the
    axes of each of those, and `out` the axes of the result. A `heavy` operator computes so much
    that it pays to balance the shards first.
    """
    choice = choice_for(op, tensors, labels, out, heavy)
    if choice is None:
        return NotImplemented
    return run_with_choice(op.call, run, tensors, labels, [out], choice)


def choice_for(
    op: Op, tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels, heavy: bool = False
) -> Choice | None:
    """Returns how `run_on_shards` splits `op`, or None if no split fits."""
    choice = choose(op.call, tensors, labels, out, heavy)
    if choice is None:
        return None

    if op.writes:
        # The tensor that is written must stay where it is.
        target = tensors[0]
        assert is_split(target)
        choice = _present_choice(target, labels[0])
        if None in choice.labels or 1 in choice.placement.shape:
            return None
    elif _is_summed(choice, out):
        # Skipped padding cannot be left out of a sum, since it may add something other than zeros.
        choice = Choice(choice.labels, moves.with_padding(op.call, choice.placement))
    return choice


def along(op: Op, mixed: Iterable[int]) -> Any:
    """Runs an operator that mixes the axes `mixed` of its first argument, as softmax does.

    The operator gets its other arguments whole. This ends in `Op.decide`, whose terms apply.
    """
    x = op.args[0]
    if not is_split(x):
        return NotImplemented
    labels = label_axes(x, set(mixed))
    choice = choice_for(op, [x], [labels], labels)
    if choice is None:
        return NotImplemented
    return op.decide(_run_along, labels, choice)


def _run_along(op: Op, labels: Labels, choice: Choice) -> Any:
    x = op.args[0]
    axes = cast(Axes, choice.labels)  # each label is its axis
    result = op.run(to_local(x, axes, choice.placement))
    return each_tensor(result, lambda local: _wrap_result(op.call, local, labels, choice, x))


def run_unmoved(op: Op, axes: Axes, placement: Placement) -> Any:
    """Runs `op` on the shards as they are. No keyword argument may be a sharded tensor."""
    args = [x.local if type(x) is Sharded else x for x in op.args]
    return run_with_args(op, args, axes, placement)


def run_with_args(op: Op, args: list[Any], axes: Axes, placement: Placement) -> Any:
    """Runs `op` with plain positional `args`. Its results are split along `axes`."""
    result = op.func(*args, **op.kwargs)
    first = op.args[0]
    if type(first) is Sharded and result is first.local:
        return first  # the operator works in place, or had nothing to do
    if isinstance(result, Tensor):
        return from_local(op.call, result, axes, placement)
    return each_tensor(result, lambda local: from_local(op.call, local, axes, placement))


def start_split(call: SplitCall, x: Tensor, axes: Iterable[int]) -> Tensor:
    """Begins to split a whole tensor along the longest of `axes`. That needs no communication.

    Returns `x` itself if it is plain, split already or too short, or if no model is running.
    """
    is_whole = type(x) is Sharded and x.placement is None
    if not is_whole or not running.call:
        return x
    longest = max(axes, key=lambda axis: (x.shape[axis], axis), default=None)
    if longest is None or x.shape[longest] < max(MIN_TOKENS, call.group.size):
        return x
    return redistribute(x, call, (longest,), call.blocks(x.shape[longest]))


# Making labels


def label_axes(x: Tensor, mixed: Container[int]) -> Labels:
    """Returns None for each axis of `x` in `mixed`, and the axis's number for the others."""
    return [None if axis in mixed else axis for axis in range(x.ndim)]


def axes_of(x: Tensor, dims: object) -> list[int]:
    """Returns the axes of `x` that an operator's argument `dim` names, counted from 0.

    An invalid argument names all axes. The operator then runs on whole tensors, and PyTorch raises.
    """
    listed = [dims] if isinstance(dims, int) else dims
    if not isinstance(listed, tuple | list) or not listed:
        return list(range(x.ndim))
    axes = []
    for dim in listed:
        if not isinstance(dim, int) or not -x.ndim <= dim < x.ndim:
            return list(range(x.ndim))
        axes.append(dim % x.ndim)
    return axes


def parse_terms(
    terms: Iterable[str], tensors: Sequence[Tensor], results: Iterable[str]
) -> tuple[list[Labels], list[Labels]]:
    """Returns the labels of the operands and of the results, from terms as in `einsum`.

    `*` marks a mixed axis. For a tensor with four axes, "...t*" gives [-2, -1, "t", None].
    """
    operands = []
    widest_ellipsis = 0
    for term, x in zip(terms, tensors, strict=False):
        ellipsis_ndim = 0
        if _ELLIPSIS in term:
            letters = len(term) - len(_ELLIPSIS)
            ellipsis_ndim = x.ndim - letters
        operands.append(_parse_term(term, ellipsis_ndim))
        widest_ellipsis = max(widest_ellipsis, ellipsis_ndim)
    return operands, [_parse_term(term, widest_ellipsis) for term in results]


def _parse_term(term: str, ellipsis_ndim: int) -> Labels:
    before, ellipsis, after = term.partition(_ELLIPSIS)
    broadcast = range(-ellipsis_ndim, 0) if ellipsis else ()
    return [None if label == "*" else label for label in (*before, *broadcast, *after)]


# Choosing the split


def choose(
    call: SplitCall, tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels, heavy: bool
) -> Choice | None:
    """Returns the cheapest way to split an operator. The arguments are as in `run_on_shards`.

    Returns None if no operand is split, if the shapes do not match, or if no axis can be split.
    Only whole shapes and placements count, so all ranks choose alike without communication.
    """
    sizes = _label_sizes(tensors, labels)
    if sizes is None:
        return None

    # The first candidates are the splits that the operands have.
    operands = []
    candidates = []
    for x, x_labels in zip(tensors, labels, strict=True):
        if is_split(x):
            choice = _present_choice(x, x_labels)
            operands.append(_SplitOperand(x, x_labels, choice))
            if _fits(choice, sizes, labels, out):
                candidates.append(choice)
    if not operands:
        return None

    # Usually they are all the same, and nothing has to move.
    first = operands[0].choice
    all_agree = candidates.count(first) == len(operands)
    if all_agree and not _is_summed(first, out) and not _is_slow(first.placement, heavy):
        return first

    # Otherwise, equal blocks along each axis that is long enough compete with them.
    for label, size in sizes.items():
        if size >= call.group.size:
            candidates.append(Choice((label,), call.blocks(size)))
    return min(
        candidates,
        key=lambda choice: _cost(call, choice, operands, sizes, out, heavy),
        default=None,
    )


def _label_sizes(tensors: Sequence[Tensor], labels: Sequence[Labels]) -> _Sizes | None:
    """Returns the length that belongs to each label, or None if two operands disagree on one."""
    sizes: _Sizes = {}
    for x, x_labels in zip(tensors, labels, strict=True):
        for label, size in zip(x_labels, x.shape, strict=True):
            if size == 1 or label is None:
                continue
            if sizes.setdefault(label, size) != size:
                return None
    return sizes


def _present_choice(x: SplitTensor, labels: Labels) -> Choice:
    """Returns the choice with which `x` need not move."""
    split_labels = [labels[axis] for axis in x.axes]
    return Choice(tuple(split_labels), x.placement)


def _fits(choice: Choice, sizes: _Sizes, labels: Sequence[Labels], out: Labels) -> bool:
    """Returns whether the whole operator can be split as one of its operands is."""
    if None in choice.labels:
        return False
    lengths = [sizes.get(label, 1) for label in choice.labels]
    if tuple(lengths) != choice.placement.shape:  # the operand is broadcast along a split axis
        return False
    if len(choice.labels) == 1:
        return True

    # With two split axes, a shard's elements lie along the inner one. So the result must have both
    # in the same order, and each operand with the outer axis needs the inner one too.
    outer, inner = choice.labels
    in_result = [label for label in out if label in choice.labels]
    if in_result != [outer, inner]:
        return False
    return all(inner in x_labels for x_labels in labels if outer in x_labels)


def _is_summed(choice: Choice, out: Labels) -> bool:
    """Returns whether the result lacks the split axis, so that each rank has a partial sum."""
    return choice.labels[0] not in out


def _is_slow(placement: Placement, heavy: bool) -> bool:
    """Returns whether the other ranks would wait long for the one with the largest shard."""
    return heavy and not placement.balanced and placement.total >= MIN_TOKENS


def _cost(
    call: SplitCall,
    choice: Choice,
    operands: Sequence[_SplitOperand],
    sizes: _Sizes,
    out: Labels,
    heavy: bool,
) -> _Cost:
    moved = 0.0
    if _is_summed(choice, out):  # an all-reduce moves the result twice
        moved += 2.0 * math.prod(sizes.get(label, 1) for label in out)
    for operand in operands:
        moved += _elements_moved(call, operand, choice)

    placement = choice.placement
    has_skipped_padding = any(operand.choice.placement.skips_padding for operand in operands)
    return _Cost(
        computes_skipped_padding=has_skipped_padding and not placement.skips_padding,
        is_slow=_is_slow(placement, heavy),
        elements_moved=moved,
        negative_basis=-placement.basis,
        has_one_axis=len(choice.labels) == 1,
        is_unbalanced=not placement.balanced,
        negative_length=-placement.total if heavy else 0,
    )


def _elements_moved(call: SplitCall, operand: _SplitOperand, choice: Choice) -> float:
    """Estimates how many elements of `operand` a rank receives for `choice`."""
    if operand.choice == choice:
        return 0
    x = operand.tensor
    for label in choice.labels:
        has_axis = label in operand.labels and x.shape[operand.labels.index(label)] > 1
        if not has_axis:
            return x.numel()  # an all-gather
    return x.numel() / call.group.size  # an all-to-all


# Running the operator


def run_with_choice(
    call: SplitCall,
    run: Callable[..., Any],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    outs: Sequence[Labels],
    choice: Choice,
) -> Any:
    """Moves the operands as `choice` demands, calls `run` on the shards, and wraps its results.

    `outs` has the labels of each result. Its last entry also holds for any further results.
    """
    result = run(
        *[local_operand(x, x_labels, choice) for x, x_labels in zip(tensors, labels, strict=True)]
    )
    if _is_summed(choice, outs[0]):
        return moves.add_up(call, result)
    if not isinstance(result, SEQUENCES):
        return _wrap_result(call, result, outs[0], choice, tensors[0])

    wrapped = []
    for index, local in enumerate(result):
        out = outs[min(index, len(outs) - 1)]
        wrapped.append(_wrap_result(call, local, out, choice, tensors[0]))
    return type(result)(wrapped)


def local_operand(
    x: Tensor, labels: Labels, choice: tuple[tuple[Hashable, ...], Placement]
) -> Tensor:
    """Returns the plain tensor that this rank needs of the operand `x`. It may communicate."""
    split_labels, placement = choice
    axes = _split_axes(x, labels, choice)
    if len(axes) == len(split_labels):
        shard: Tensor = to_local(x, tuple(axes.values()), placement)
        return shard
    whole: Tensor = full_tensor(x)
    if not axes:
        return whole

    # `x` is broadcast along one of two split axes, such as a scale for each sample. Each local
    # token looks up its value, and the values go along the inner axis, as those of a shard do.
    position, axis = axes.popitem()
    _, inner = split_labels
    rows = torch.index_select(whole, axis, upload(placement.coordinates[position], x.device))
    return rows.transpose(axis, labels.index(inner))


def operand_layout(x: Tensor, labels: Labels, choice: Choice) -> SplitOrWhole | None:
    """Returns the layout in which `to_local` gives what `local_operand` does, if there is one."""
    axes = _split_axes(x, labels, choice)
    if len(axes) == len(choice.labels):
        return tuple(axes.values()), choice.placement
    return None if axes else REPLICATED


def _split_axes(
    x: Tensor, labels: Labels, choice: tuple[tuple[Hashable, ...], Placement]
) -> dict[int, int]:
    """Returns the split axes that `x` has at full length, by their position in `choice`."""
    split_labels, placement = choice
    axes = {}
    for position, label in enumerate(split_labels):
        if label in labels:
            axis = labels.index(label)
            if x.shape[axis] == placement.shape[position]:
                axes[position] = axis
    return axes


def _wrap_result(
    call: SplitCall, local: object, out: Labels, choice: Choice, first_operand: Tensor
) -> object:
    """Returns the sharded tensor whose shard is `local`. Other values pass through."""
    if not isinstance(local, Tensor):
        return local
    if type(first_operand) is Sharded and local is first_operand.local:
        return first_operand  # the operator works in place, or had nothing to do
    if local.ndim < len(out):  # a reduction has dropped the axes that it mixes
        out = [label for label in out if label is not None]
    axes = tuple(map(out.index, choice.labels))
    return from_local(call, local, axes, choice.placement)
