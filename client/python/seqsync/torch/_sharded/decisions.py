"""Remembers what rules decide, so that equal layers pay for it only once in a model call.

Most of a rule's time goes into checking arguments, choosing a split and predicting strides. All of
that follows from shapes and placements. A rule marks where it ends, with `Op.decide`:

    def _scan(op):
        ...  # runs once for each signature
        return op.decide(run_on_first, x.axes)  # `run_on_first(op, axes)` runs every time

A repeated call runs the same code on its tensors as the first one. So it does not matter whether
another rank, or the forward pass of a checkpoint, has remembered the same decisions.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from types import EllipsisType, NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._sharded import geometry, results
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.evaluate import count_flops
from seqsync.torch._sharded.operators import Decision, Op, Rule
from seqsync.torch._sharded.shape_errors import show_whole_shapes
from seqsync.torch._sharded.tensor import Sharded

REMEMBERED_MAX = 4096

_CONSTANTS = {int, str, NoneType, EllipsisType, torch.dtype, torch.device, torch.memory_format}
_SEQUENCES = {tuple, list, torch.Size}


class _Remembered(NamedTuple):
    """What all calls with one signature have in common. It has no tensor of theirs."""

    decision: Decision
    expected: list[geometry.Result] | None
    flops: int | None
    ran_on_shards: bool


class _NoSignature(Exception):
    """A rule may decide by more of an argument than a signature describes."""


def compute(op: Op, rule: Rule | None, operands: list[Tensor]) -> object:
    """Returns the result of an operator that writes to none of its operands."""
    key = _signature(op, rule)
    if key is None:
        return results.compute(op, rule, operands).result
    table: dict[Hashable, _Remembered] = op.call.decisions
    remembered = table.get(key)
    if remembered:
        return _repeat(op, operands, remembered)

    outcome = results.compute(op, rule, operands)
    if op.decision:
        if len(table) >= REMEMBERED_MAX:
            table.clear()
        table[key] = _Remembered(op.decision, outcome.expected, op.flops, outcome.ran_on_shards)
    return outcome.result


def _repeat(op: Op, operands: list[Tensor], remembered: _Remembered) -> object:
    run, constants = remembered.decision
    try:
        result = run(op, *constants)
    except Exception as error:
        if remembered.ran_on_shards:
            show_whole_shapes(op, error)
        raise
    if remembered.flops:
        count_flops(op.call, remembered.flops, remembered.ran_on_shards)
    return results.finish(op, operands, None, result, remembered.expected)


def _signature(op: Op, rule: Rule | None) -> Hashable | None:
    """Returns all that a decision may depend on, or None if it must not be remembered."""
    if rule is None or not isinstance(running.call, SplitCall):  # a rehearsal has a stand-in
        return None
    try:
        keywords = (*op.kwargs, _describe(op.kwargs.values())) if op.kwargs else None
        return op.func, rule, _describe(op.args), keywords
    except _NoSignature:
        return None


def _describe(values: Iterable[Any]) -> Hashable:
    described: list[Hashable] = []
    for x in values:
        kind = type(x)
        if kind in _CONSTANTS:
            described.append(x)
        elif kind is Sharded:
            is_deferred = x.head or x.compute or x.mask_info is not None
            if is_deferred or x.call is not running.call or _may_be_size(x):
                raise _NoSignature
            described.append((x.shape, x.strides, x.dtype, x.axes, x.placement, bool(x.steps)))
        elif kind is nn.Parameter or kind is Tensor:
            if x.layout != torch.strided or x.is_nested or _may_be_size(x):
                raise _NoSignature
            described.append((kind, x.shape, x.stride(), x.dtype))
        elif kind is float or kind is bool:  # 1.0 and True equal 1, but index differently
            described.append((kind, x))
        elif kind in _SEQUENCES:
            described.append((kind, _describe(x)))
        elif kind is slice:
            described.append((kind, _describe((x.start, x.stop, x.step))))
        else:
            raise _NoSignature
    return tuple(described)


def _may_be_size(x: Tensor) -> bool:
    """Whether PyTorch accepts `x` in place of an int, so that a rule may read its value."""
    return not x.dtype.is_floating_point and x.numel() == 1
