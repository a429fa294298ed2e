"""Remembers what rules decide, so that equal layers pay for it only once in a model call.

Most of a rule's time goes into checking arguments, choosing a split and predicting strides. All of
that follows from shapes and placements. A rule marks where it ends, with `Op.decide`:

    def _scan(op):
        ...  # runs once for each signature
        return op.decide(run_unmoved, x.axes, x.placement)  # `run_unmoved` runs every time

A repeated call runs the same code on its tensors as the first one. So it does not matter whether
another rank, or the forward pass of a checkpoint, has remembered the same decisions.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from types import EllipsisType, NoneType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.evaluate import count_flops
from seqsync.torch._sharded.operators import Decision, Op, Rule
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.rules.pointwise import may_take_zeros
from seqsync.torch._sharded.semantics import geometry, results
from seqsync.torch._sharded.semantics.shape_errors import show_whole_shapes
from seqsync.torch._sharded.tensor import Sharded, is_split

REMEMBERED_MAX = 4096

_CONSTANTS = {int, str, NoneType, EllipsisType, torch.dtype, torch.device, torch.memory_format}
_SEQUENCES = {tuple, list, torch.Size}


class Remembered(NamedTuple):
    """What all calls with one signature have in common. It has no tensor of theirs."""

    decision: Decision
    expected: list[geometry.ResultGeometry] | None
    flops: int | None
    ran_on_shards: bool
    placements: list[Placement]  # kept alive, since the signature has their ids


class _NoSignature(Exception):
    """An argument needs preparation, or a rule may read more of it than a signature describes."""


def signature(op: Op, rule: Rule, operands: list[Tensor]) -> Hashable | None:
    """Returns all that a decision may depend on, or None if it must not be remembered.

    The same pass over the arguments appends their tensors to `operands`.
    """
    is_rehearsal = not isinstance(op.call, SplitCall)
    if is_rehearsal or running.script_hook or is_bypassed():
        return None
    described: list[object] = [op.func, rule, len(op.args)]
    try:
        _describe(op.call, op.args, described, operands)
        if op.kwargs:
            described.append(tuple(op.kwargs))
            _describe(op.call, op.kwargs.values(), described, operands)
    except _NoSignature:
        return None
    return tuple(described)


def _describe(
    call: SplitCall, values: Iterable[Any], described: list[object], operands: list[Tensor]
) -> None:
    for x in values:
        kind = type(x)
        if kind in _CONSTANTS:
            described.append(x)
        elif kind is Sharded or kind is nn.Parameter or kind is Tensor:
            if not x.dtype.is_floating_point and x.numel() == 1:  # it may stand for an int
                raise _NoSignature
            described.append(_describe_sharded(call, x) if kind is Sharded else _describe_plain(x))
            operands.append(x)
        elif kind is float or kind is bool:  # 1.0 and True equal 1, but index differently
            described.append((kind, x))
        elif kind in _SEQUENCES:
            described.append((kind, len(x)))
            _describe(call, x, described, operands)
        elif kind is slice:
            described.append(kind)
            _describe(call, (x.start, x.stop, x.step), described, operands)
        else:
            raise _NoSignature


def _describe_sharded(call: SplitCall, x: Sharded) -> Hashable:
    is_deferred = x.head or x.compute or x.mask_info is not None
    if is_deferred or x.is_stale or x.call is not call:
        raise _NoSignature
    placement = x.placement
    if placement is None:
        return x.shape, x.strides, x.dtype, bool(x.steps)
    if placement.skips_padding and may_take_zeros(x):
        raise _NoSignature
    return x.shape, x.strides, x.dtype, x.axes, id(placement)


def _describe_plain(x: Tensor) -> Hashable:
    if x.layout is not torch.strided or x.is_nested:
        raise _NoSignature
    return type(x), x.shape, x.stride(), x.dtype


def remember(op: Op, key: Hashable, operands: list[Tensor], outcome: results.Outcome) -> None:
    """Keeps the decision of `op`, if its rule has made one, under the signature `key`."""
    if op.decision is None:
        return
    table = op.call.decisions
    if len(table) >= REMEMBERED_MAX:
        table.clear()
    placements = [x.placement for x in operands if is_split(x)]
    table[key] = Remembered(
        op.decision, outcome.expected, op.flops, outcome.ran_on_shards, placements
    )


def repeat(op: Op, operands: list[Tensor], remembered: Remembered) -> object:
    """Returns the result of `op` without asking its rule."""
    run, constants = remembered.decision
    try:
        result = run(op, *constants)
    except Exception as error:
        if remembered.ran_on_shards:
            show_whole_shapes(op, error)
        raise
    if remembered.flops:
        count_flops(op, remembered.flops, result, remembered.ran_on_shards)
    return results.finish(op, operands, None, result, remembered.expected)
