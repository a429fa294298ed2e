"""Computes the values of an operator: by its rule on shards, or else on whole tensors."""

from __future__ import annotations

import functools
import math
from typing import Any

from torch import Tensor, nn

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.kernels import noise
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.logits import combined
from seqsync.torch._sharded.operators import (
    Decision,
    Op,
    Rule,
    each_tensor,
    is_builtin,
    replace_tensors,
)
from seqsync.torch._sharded.reporting.flops import why_whole
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.semantics.shape_errors import show_whole_shapes
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split, is_tracked

# These operators may take a weight matrix, but do not multiply by it.
_WITHOUT_FLOPS = (
    "cat stack concat embedding __getitem__ __setitem__ index_select layer_norm".split()
)


def evaluate(op: Op, rule: Rule | None, operands: list[Tensor]) -> tuple[Any, list[Tensor] | None]:
    """Returns the result of `op`, and also the whole operands if it ran on those."""
    result = NotImplemented
    whole_operands = None
    if rule and (op.args or not is_builtin(op.func)):  # a built-in rule needs `op.args[0]`
        result = apply_rule(op, rule)
    if result is NotImplemented:
        result, whole_operands = run_whole(op, operands)
        op.decision = _decision_for_whole(rule, operands)
    if op.flops:
        count_flops(op, op.flops, result, ran_on_shards=whole_operands is None)
    return result, whole_operands


def count_flops(op: Op, flops: int, result: object, ran_on_shards: bool) -> None:
    call = op.call
    if not call.in_forward:
        return
    call.flops["split" if ran_on_shards else "unsplit"] += flops
    is_rehearsal = not isinstance(call, SplitCall)
    if is_rehearsal:
        return
    if not ran_on_shards:
        call.whole_flops[op.name, why_whole(op)] += flops
    elif is_split(result):
        call.flops_by_placement[result.placement] += flops


def _decision_for_whole(rule: Rule | None, operands: list[Tensor]) -> Decision | None:
    """Returns how to repeat an operator that `rule` has declined, if it had nothing to gather."""
    if rule and rule.kind in ("pointwise", "view") and not any(map(is_tracked, operands)):
        return Decision(_run_unwrapped, ())
    return None


def _run_unwrapped(op: Op) -> object:
    """Does what `run_whole` does in a model call, for whole operands that `op` does not write."""
    args = each_tensor(op.args, full_tensor)
    kwargs = each_tensor(op.kwargs, full_tensor)
    wrappers = {id(full_tensor(x)): x for x in op.operands()}
    return replace_tensors(op.func(*args, **kwargs), wrappers)


def apply_rule(op: Op, rule: Rule, in_place: bool = False) -> Any:
    """Returns the result of `op` on shards, or `NotImplemented` if the rule declines."""
    x = op.args[0] if op.args else None
    try:
        may_have_logits = (type(x) is Sharded and x.head) or op.name in ("stack", "cat")
        if may_have_logits and not in_place:  # deferred logits may stay deferred
            result = combined.apply(op)
            if result is not NotImplemented:
                return result
        return rule.apply(op)
    except Exception as error:
        show_whole_shapes(op, error)
        raise


def run_whole(op: Op, operands: list[Tensor]) -> tuple[Any, list[Tensor]]:
    """Gathers the operands and runs `op` as one process would. Returns the result and them."""
    whole_operands = [full_tensor(x) for x in operands]
    versions = [compat.version(x) for x in whole_operands]
    args, kwargs = each_tensor((op.args, op.kwargs), full_tensor)
    if is_builtin(op.func):
        result = op.func(*args, **kwargs)
    else:
        run = functools.partial(op.func, *args, **kwargs)
        result = with_dense_gradients(noise.run_alike(op.name, run, whole_operands))

    for x, whole, version in zip(operands, whole_operands, versions, strict=True):
        # A custom operator may write to an operand without saying so.
        if type(x) is Sharded and compat.version(whole) != version:
            _write_back(x, whole)
    if op.flops is None and (op.call.in_forward or running.call):
        op.flops = _estimate_flops(op, operands)

    wrappers = {
        id(whole): x
        for x, whole in zip(operands, whole_operands, strict=True)
        if _returns_wrapper(op, x)
    }
    return replace_tensors(result, wrappers), whole_operands


def _write_back(x: Sharded, written: Tensor) -> None:
    """Gives `x` and its views the values that an operator wrote to its gathered copy."""
    if is_tracked(x):
        whole = views.make_whole(x)
        if whole is not written:
            whole.copy_(written)
    views.follow(x)


def _estimate_flops(op: Op, operands: list[Tensor]) -> int:
    """Assumes that each row meets each weight matrix once, as in a recurrent network."""
    if op.name in _WITHOUT_FLOPS:
        return 0
    tensors = list(operands)
    for argument in op.args:
        if isinstance(argument, nn.Module):
            tensors.extend(argument.parameters())
    weights = sum(x.numel() for x in tensors if isinstance(x, nn.Parameter) and x.ndim > 1)
    rows = max(math.prod(x.shape[:-1]) for x in operands if type(x) is Sharded)
    return 2 * rows * weights


def _returns_wrapper(op: Op, x: Tensor) -> bool:
    """Whether an operator that returns the value of `x` returns `x`, and not a plain tensor."""
    return op.writes or running.call is not None or is_tracked(x) or "out" in op.kwargs
