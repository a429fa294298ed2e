"""Keeps logits deferred that a turn combines from several linear layers, or changes in place.

    logits = head(hidden) + lora_b(lora_a(hidden)) * scale
    logits = torch.stack([head(hidden) for head in codebooks], 1)
    logits /= temperature

Once they were computed, the turn's owner would get them whole. Outside a turn they stay in shards,
so nothing here applies. Each function returns `NotImplemented` for what it does not serve.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.logits import head, sizes
from seqsync.torch._sharded.logits.formula import Formula, side_by_side
from seqsync.torch._sharded.logits.head import Head, head_of
from seqsync.torch._sharded.operators import SEQUENCES, Op
from seqsync.torch._sharded.semantics.subscripts import normalize_index
from seqsync.torch._sharded.tensor import Sharded, is_split, reattach, redistribute

_OUT_OF_PLACE = {
    "add_": "add",
    "__iadd__": "add",
    "mul_": "mul",
    "__imul__": "mul",
    "div_": "div",
    "__idiv__": "div",
    "__itruediv__": "div",
    "tanh_": "tanh",
}
_FEWEST_CODES = 1 << 10  # of a codebook; the heads of attention are narrower


def apply(op: Op) -> Any:
    """Runs an operator whose first argument is deferred logits, or a list of them."""
    x = op.args[0]
    if op.name in ("stack", "cat"):
        if not (isinstance(x, SEQUENCES) and _may_combine(op, x) and _are_unstacked(x)):
            return NotImplemented
        return _stack(op, x) if op.name == "stack" else _cat(op, x)
    result = head.apply(op, x)
    if result is not NotImplemented or not _may_combine(op, [x]):
        return result
    if op.name in ("add", "__add__"):
        return _add(op)
    if op.name == "__getitem__":
        return _index_codebooks(x, op.args[1])
    shape = head.shape_after_reshape(op)
    if not shape:
        return NotImplemented
    return _split_classes(x, shape) if _are_unstacked([x]) else _reshape_codebooks(x, shape)


def write(op: Op, x: Sharded) -> Any:
    """Runs an operator in place on deferred logits that have no views, by replacing their head."""
    name = _OUT_OF_PLACE.get(op.name)
    if name is None or x.family or not (_may_combine(op, [x]) and x.is_floating_point()):
        return NotImplemented
    result = apply(Op(name, getattr(Tensor, name), op.args, op.kwargs, op.call))
    if result is NotImplemented or not result.is_floating_point():
        return NotImplemented
    result = head.apply(Op("to", Tensor.to, (result, x.dtype), {}, op.call), result)
    x.head = result.head
    x.template = result.template
    x.logits_trace = result.logits_trace
    x.filled = None
    x.misses_gradient = False
    x.has_own_head = False
    x.local = x.template  # only to lead the gradient of the wrapper there
    reattach(x)
    del x.local
    return x


def _may_combine(op: Op, values: Sequence[Any]) -> bool:
    """Returns whether all `values` are deferred logits of a turn, whose gradient nobody awaits."""
    if not isinstance(op.call, SplitCall) or op.call.ranks_may_differ:
        return False
    if not op.call.options.may_combine_logits or compat.in_checkpoint():
        return False
    for x in values:
        if not (is_split(x) and x.head):
            return False
        if x.logits_trace and (x.logits_trace.is_needed or not torch.is_grad_enabled()):
            return False
    return True


def _are_unstacked(tensors: Sequence[Sharded]) -> bool:
    return all(head_of(x).formula.axis is None for x in tensors)


def _have_same_rows(tensors: Sequence[Sharded]) -> bool:
    first, *others = [(x.shape, x.device, x.axes, x.placement) for x in tensors]
    return all(each == first for each in others)


def _result(
    sources: Sequence[Sharded], hidden: Any, weights: Sequence[Tensor], formula: Formula
) -> Any:
    """Returns the logits of a new head, if `hidden` is split along other axes than it needs."""
    if not is_split(hidden) or {hidden.ndim - 1, formula.axis} & set(hidden.axes):
        return NotImplemented
    for x in sources:
        if x.logits_trace:
            x.misses_gradient = True
            x.logits_trace.bypass()
    return head.deferred_logits(Head(hidden, tuple(weights), formula))


def _side_by_side(heads: Sequence[Head]) -> tuple[tuple[Formula, ...], Sharded]:
    parts, local = side_by_side([x.formula for x in heads], [x.hidden.local for x in heads])
    return parts, head.with_local(heads[0].hidden, local)


def _weights_of(heads: Sequence[Head]) -> list[Tensor]:
    return [weight for each in heads for weight in each.weights]


def _add(op: Op) -> Any:
    """Adds the logits of an adapter to those of a head."""
    terms = op.args
    classes = terms[0].shape[-1]
    if op.kwargs or len(terms) != 2 or not _may_combine(op, terms):
        return NotImplemented
    if classes < sizes.VOCABULARY and classes != op.call.vocabulary:
        return NotImplemented
    if not (_are_unstacked(terms) and _have_same_rows(terms)):
        return NotImplemented
    heads = [head_of(x) for x in terms]
    parts, hidden = _side_by_side(heads)
    return _result(terms, hidden, _weights_of(heads), Formula(parts=parts, join=torch.add))


def _row_axis(dim: object, ndim: int) -> int | None:
    """Returns the axis `dim`, unless it is invalid or that of the classes."""
    if type(dim) is not int or not -ndim <= dim < ndim or dim % ndim == ndim - 1:
        return None
    return dim % ndim


def _cat(op: Op, chunks: Sequence[Sharded]) -> Any:
    """Joins the chunks of one head."""
    axis = _row_axis(op.get(1, "dim", 0), chunks[0].ndim)
    heads = [head_of(x) for x in chunks]
    first, *others = [(x.formula, *map(id, x.weights)) for x in heads]
    if axis is None or any(each != first for each in others):
        return NotImplemented
    hidden = torch.cat([x.hidden for x in heads], axis)
    return _result(chunks, hidden, heads[0].weights, heads[0].formula)


# Codebooks


def _stack(op: Op, codebooks: Sequence[Sharded]) -> Any:
    axis = _row_axis(op.get(1, "dim", 0), codebooks[0].ndim + 1)
    if axis is None or not _have_same_rows(codebooks) or len({x.dtype for x in codebooks}) > 1:
        return NotImplemented
    if codebooks[0].shape[-1] < _FEWEST_CODES:
        return NotImplemented
    heads = [head_of(x) for x in codebooks]
    if _have_same_input(op.call, heads):
        parts, hidden = tuple(x.formula for x in heads), heads[0].hidden
    else:
        parts, hidden = _side_by_side(heads)
    formula = Formula(parts=parts, axis=axis)
    weights = compat.raw_apply(_Together)(*_weights_of(heads))
    return _result(codebooks, hidden.unsqueeze(axis), weights, formula)


class _Together(torch.autograd.Function):
    """Gives the weights of an unread codebook zeros as a gradient, as the stack itself would."""

    @staticmethod
    def forward(ctx: Any, *weights: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.zeros = [x.new_zeros(()).expand(x.shape) for x in weights]
        results = tuple(x.detach() for x in weights)
        pairs = zip(weights, results, strict=True)
        ctx.mark_non_differentiable(*(y for x, y in pairs if not x.requires_grad))
        return results

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        if all(grad is None for grad in grads):
            return grads
        return tuple(zero if x is None else x for x, zero in zip(grads, ctx.zeros, strict=True))


def _have_same_input(call: SplitCall, heads: Sequence[Head]) -> bool:
    """Returns whether the inputs have equal values and one history, on all ranks. Collective."""
    first, *others = inputs = [x.hidden.local for x in heads]
    origins = {(x.dtype, _origin_of(x)) for x in inputs}
    is_same = len(origins) == 1 and all(torch.equal(first, x) for x in others)
    return [0] not in call.group.numbers(is_same)


def _origin_of(x: Tensor) -> object:
    """Returns what gets the gradient of `x`, or of its original if it is a copy."""
    if x.grad_fn and x.grad_fn.name() == "ToCopyBackward0":
        return x.grad_fn.next_functions
    return id(x) if x.requires_grad else None


def _split_classes(x: Sharded, shape: Sequence[int]) -> Any:
    """Views the result of one linear layer as several codebooks, as `x.unflatten(-1, ...)` does."""
    hidden, weights, formula, _ = head_of(x)
    if formula.parts or shape[:-2] != x.shape[:-1] or shape[-1] < _FEWEST_CODES:
        return NotImplemented
    if any(map(head.mixes_classes, formula.steps)):
        return NotImplemented
    by_codebook = zip(*(weight.split(shape[-1]) for weight in weights), strict=True)
    stacked = Formula(parts=(formula,) * shape[-2], axis=x.ndim - 1)
    return _result([x], hidden.unsqueeze(-2), [y for own in by_codebook for y in own], stacked)


def _reshape_codebooks(x: Sharded, shape: Sequence[int]) -> Any:
    """Reshapes the axes up to that of the codebooks, as when they are merged with the samples."""
    hidden, weights, formula, _ = head_of(x)
    assert formula.axis is not None and hidden.placement
    later = x.shape[formula.axis + 1 :]
    axis = len(shape) - len(later) - 1
    count = len(formula.parts)
    if axis < 0 or shape[axis + 1 :] != later or shape[axis] % count:
        return NotImplemented
    if min(hidden.axes) < formula.axis:
        if math.prod(later[:-1]) < x.call.group.size or hidden.placement.skips_padding:
            return NotImplemented
        hidden = redistribute(hidden, x.call, (x.ndim - 2,), x.call.blocks(x.shape[-2]))
    rows = hidden.reshape(*shape[:axis], shape[axis] // count, *later[:-1], hidden.shape[-1])
    return _result([x], rows, weights, formula._replace(axis=axis))


def _index_codebooks(x: Sharded, index: object) -> Any:
    """Selects rows of all codebooks or of one, by numbers and slices."""
    hidden, weights, formula, _ = head_of(x)
    axis = formula.axis
    items: list[Any] = list(normalize_index(x, index) or ())
    if axis is None or len(items) != x.ndim or not set(map(type, items)) <= {int, slice}:
        return NotImplemented
    if items[-1] != slice(None):
        return NotImplemented
    if items[axis] == slice(None):
        axis -= sum(type(item) is int for item in items[:axis])
        return _result([x], hidden[tuple(items)], weights, formula._replace(axis=axis))
    if type(items[axis]) is not int:
        return NotImplemented
    items[axis], number = divmod(items[axis], len(formula.parts))
    part = formula.parts[number]
    first = sum(each.weight_count() for each in formula.parts[:number])
    own = weights[first : first + part.weight_count()]
    return _result([x], hidden[tuple(items)], own, part.then(*formula.steps))
