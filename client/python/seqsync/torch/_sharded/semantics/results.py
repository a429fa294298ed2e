"""Gives the results of an operator the strides and the views that they have in one process.

A rule computes only values, and a shard may lie in memory in any way. But programs rely on more:

    y = x.transpose(1, 2)
    y.is_contiguous()  # False, whatever the shard is
    y.zero_()          # changes `x`, even if the rule had to copy

geometry.py predicts both from the whole shapes, and this file puts the prediction on the results.
"""

from __future__ import annotations

import numbers
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.evaluate import evaluate
from seqsync.torch._sharded.operators import SEQUENCES, Op, Rule, each_item, replace_tensors
from seqsync.torch._sharded.semantics import foreign, geometry, views
from seqsync.torch._sharded.tensor import Sharded, from_local, is_split, is_tracked


class Outcome(NamedTuple):
    """The result of an operator, and what decisions.py needs to repeat it."""

    result: object
    expected: list[geometry.ResultGeometry] | None = None
    ran_on_shards: bool = True


def compute(op: Op, rule: Rule | None, operands: list[Tensor]) -> Outcome:
    """Runs an operator that writes to none of its operands."""
    kind = rule.kind if rule else ""
    expected = None
    if kind == "view" and any(map(is_tracked, operands)):
        operands = _use_plain_indices(op, operands)
        expected = _predict_views(op, operands)
        if expected and _returns_its_operand(op, expected):
            return Outcome(op.decide(_operand, expected[0].view_of or 0))

    result, whole_operands = evaluate(op, rule, operands)
    ran_on_shards = whole_operands is None
    if kind == "pointwise":
        expected = _predict_pointwise(op, operands, result)
    elif kind == "copy" and ran_on_shards and not all(map(_is_contiguous, operands)):
        expected = geometry.results(op.func, op.args, op.kwargs)

    result = finish(op, operands, whole_operands, result, expected)
    return Outcome(result, expected, ran_on_shards)


def _operand(op: Op, position: int) -> Tensor:
    return op.operands()[position]


def _use_plain_indices(op: Op, operands: list[Tensor]) -> list[Tensor]:
    """Turns the sizes and indices of `op` into ints, and returns the operands that remain."""
    op.args = (op.args[0], *map(_as_int, op.args[1:]))
    op.kwargs = {name: _as_int(value) for name, value in op.kwargs.items()}
    return op.operands() if len(operands) > 1 else operands


def _as_int(value: object) -> object:
    """Returns plain ints for the tensors and NumPy numbers that stand for sizes and indices."""
    if type(value) is int or value is None or value is ...:
        return value
    if isinstance(value, SEQUENCES):
        return each_item(value, _as_int)
    if isinstance(value, Tensor):
        is_index = value.ndim == 0 and value.dtype in (torch.int64, torch.int32)
        return int(value) if is_index else value
    if type(value) is slice:
        return slice(_as_int(value.start), _as_int(value.stop), _as_int(value.step))
    if type(value) is not bool and isinstance(value, numbers.Integral):
        return int(value)
    return value


def _predict_views(op: Op, operands: list[Tensor]) -> list[geometry.ResultGeometry] | None:
    if op.name == "__getitem__" and len(operands) != 1:  # indexing with a tensor copies
        return None
    expected = geometry.results(op.func, op.args, op.kwargs)
    if expected is None and op.name == "view":  # our strides may be too strict
        reshaped = geometry.results(Tensor.reshape, op.args, op.kwargs)
        if reshaped is not None:
            return [result._replace(view_of=0) for result in reshaped]
    return expected


def _returns_its_operand(op: Op, expected: list[geometry.ResultGeometry]) -> bool:
    """Whether `op` does nothing, as `contiguous` on a contiguous tensor."""
    if len(expected) != 1 or not expected[0].is_operand:
        return False
    return op.name != "data" and not isinstance(op.args[0], SEQUENCES)


def _predict_pointwise(
    op: Op, operands: list[Tensor], result: object
) -> list[geometry.ResultGeometry] | None:
    """Returns None if `result` needs no prediction, as it is whole or contiguous."""
    if not is_split(result):
        return None
    if "memory_format" in op.kwargs:
        return geometry.results(op.func, op.args, op.kwargs)
    if all(map(_is_contiguous, operands)):
        return None
    layouts = tuple((tuple(x.shape), x.stride()) for x in operands)
    strides = geometry.elementwise(tuple(result.shape), layouts)
    return [geometry.ResultGeometry(result.shape, strides, view_of=None, is_operand=False)]


def _is_contiguous(x: Tensor) -> bool:
    return x.strides is None if type(x) is Sharded else x.is_contiguous()


def finish(
    op: Op,
    operands: list[Tensor],
    whole_operands: list[Tensor] | None,
    result: Any,
    expected: list[geometry.ResultGeometry] | None,
) -> object:
    """Applies `_finish_one` to `result`, which is one value or a sequence."""
    if expected is None and whole_operands is None and type(result) is Sharded:  # the common case
        return result
    if not isinstance(result, SEQUENCES):
        prediction = expected[0] if expected and len(expected) == 1 else None
        return _finish_one(op, operands, whole_operands, result, None, prediction)

    if expected and len(expected) != len(result):
        expected = None
    items = [
        _finish_one(op, operands, whole_operands, y, i, expected[i] if expected else None)
        for i, y in enumerate(result)
    ]
    finished = iter(items)
    return each_item(result, lambda _: next(finished))


def _finish_one(
    op: Op,
    operands: list[Tensor],
    whole_operands: list[Tensor] | None,
    y: object,
    index: int | None,
    expected: geometry.ResultGeometry | None,
) -> object:
    """Returns `y` as the program gets it. `index` is its position among several results."""
    if not isinstance(y, Tensor) or id(y) in map(id, operands):
        return y
    view_of = expected.view_of if expected else None
    aliased = _aliased_operand(y, operands, whole_operands) if whole_operands else None
    if aliased is not None:
        if expected is None:
            view_of = aliased
            expected = _predict_unknown_view(op, index)
        elif view_of is None:  # one process copies here
            y = y.clone()
        else:
            view_of = aliased

    source = None if view_of is None else operands[view_of]
    if is_tracked(source):
        view = y if type(y) is Sharded else from_local(op.call, y)
        if expected:
            view.strides = expected.strides
        view.shared_id = source.shared_id
        step = _view_step(op, source, index)
        views.link(view, source, [step], detaches=op.name in ("detach", "data"))
        return view
    if expected and is_split(y):
        y.strides = expected.strides
    return _wrap_plain(op.call, y) if type(y) in compat.PLAIN else y


def _aliased_operand(y: Tensor, operands: list[Tensor], whole_operands: list[Tensor]) -> int | None:
    """Returns the position of the operand whose gathered copy shares memory with `y`, if any."""
    if type(y) is Sharded:
        return None
    for i, whole in enumerate(whole_operands):
        if is_tracked(operands[i]) and y.layout == torch.strided and compat.is_alias(whole, y):
            return i
    return None


def _predict_unknown_view(op: Op, index: int | None) -> geometry.ResultGeometry | None:
    """Predicts the strides of a result that has turned out to be a view."""
    if not hasattr(torch.ops.aten, op.name):
        return None
    expected = geometry.results(op.func, op.args, op.kwargs)
    return expected[index or 0] if expected else None


def _view_step(op: Op, source: Tensor, index: int | None) -> views.ViewStep:
    """Returns what repeats `op` on another tensor. It does not keep `source` alive."""
    if op.args[0] is source:
        arguments = (views.SOURCE, *op.args[1:]), op.kwargs
    else:
        arguments = replace_tensors((op.args, op.kwargs), {id(source): views.SOURCE})
    return views.ViewStep(op.func, arguments, index, torch.is_grad_enabled())


def _wrap_plain(call: SplitCall, x: Tensor) -> Tensor:
    """While a call runs, whole values stay wrapped, so that a linear layer can split them."""
    if not running.call:
        return x
    has_rows = x.ndim > 1 and x.layout == torch.strided and not x.is_nested
    if has_rows and (x.is_floating_point() or x.is_complex()):
        return from_local(call, x)
    return foreign.expose(x)
