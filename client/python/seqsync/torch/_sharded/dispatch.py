"""Sends each operator on a sharded tensor to its rule, or runs it on whole tensors.

Take `F.linear(x, weight)`, where `x` is split along its tokens:

1. PyTorch calls `Sharded.__torch_function__`, which calls `on_function` below.
2. `on_function` takes the first rule that it finds (the tables are in operators.py):
   - `BY_TARGET[F.linear]`, which users fill with `seqsync.torch.register_rule`;
   - `BY_NAME["linear"]`, which the decorator `@rule` fills from the files in rules/;
   - the common rule of all pointwise operators;
   - for an operator of another library, its entry in kernels/.
3. `dispatch` packs the call into an `Op`, and prepares its operands.
4. The rule gets the `Op`, and computes on this rank's shard. If there is no rule, or if it returns
   `NotImplemented`, the operator runs on whole tensors, which is slow but right (evaluate.py).
5. The result gets the strides and the views that it has in one process (results.py).

An equal call later in the same model call skips most of the last three steps (decisions.py).

An operator that works in place takes writes.py for the last two steps. A query such as
`x.is_contiguous()` is answered from the table `QUERIES`, before any operand is prepared. Logits
that are still deferred get the operator before its rule does (head.py). If the script has wrapped
`F.linear` itself, step 2 uses the original (unpatched.py).
"""

from __future__ import annotations

import functools
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded import decisions, operand_log
from seqsync.torch._sharded import rules as rules  # importing them fills the tables
from seqsync.torch._sharded.call import is_bypassed, may_split, running
from seqsync.torch._sharded.interop import bypass, unpatched
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.lone_reads import after
from seqsync.torch._sharded.operators import (
    BY_NAME,
    BY_TARGET,
    QUERIES,
    Function,
    Handler,
    Kwargs,
    Op,
    Rule,
    each_tensor,
    is_builtin,
    replace_tensors,
    tensors_in,
)
from seqsync.torch._sharded.rules.pointwise import POINTWISE, is_pointwise, takes_zeros
from seqsync.torch._sharded.semantics import foreign, results, tracebacks, views
from seqsync.torch._sharded.semantics.writes import run_in_place, works_in_place, written_tensors
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    filled,
    full_tensor,
    gathered_copy,
    is_split,
)

_FIRST_ARGUMENTS = {"input", "query", "tensors"}
# These expose memory, which may be written unseen, or depend on where a tensor lies in it.
_EXPORTS = "numpy", "__array__", "__dlpack__"
_NEED_MEMORY = {
    *_EXPORTS,
    *"data_ptr untyped_storage storage storage_offset __cuda_array_interface__".split(),
    *"as_strided as_strided_scatter is_set_to".split(),
}


class KnownOperator(NamedTuple):
    """What the tables say about an operator."""

    name: str
    rule: Rule | None = None
    writes: bool = False  # to its first argument
    query: Handler | None = None
    may_be_patch: bool = False


def on_function(func: Function, args: Sequence[object], kwargs: Kwargs) -> Any:
    """Finds the rule of `func`, and returns the result of the call."""
    entry = look_up(func)
    replaced = unpatched.replaced_by(func) if entry.may_be_patch else None
    if replaced:
        with _patches.original_function(*replaced):
            return on_function(replaced.original, args, kwargs)
    rule = entry.rule
    if BY_TARGET:  # users may add to it at any time, so it is not cached
        rule = BY_TARGET.get(func, rule)
    if not args:  # rules expect their first operand by position
        keywords = kwargs.keys() & _FIRST_ARGUMENTS
        if keywords:
            kwargs = dict(kwargs)
            args = (kwargs.pop(min(keywords)),)
    if running.call and not entry.query:
        running.call.operators += 1
    try:
        return dispatch(func, args, kwargs, entry.name, rule, entry.writes, entry.query)
    except Exception as error:
        tracebacks.shorten(error)
        raise


@functools.lru_cache(4096)
def look_up(func: Any) -> KnownOperator:
    """Finds an operator by its name, so that `torch.sum` and `Tensor.sum` share one rule."""
    name = getattr(func, "__name__", None) or str(func)
    if name in ("__get__", "__set__"):  # reading `x.data` is "data", and setting it is "data="
        attribute = getattr(func.__self__, "fget", func.__self__).__name__
        name = attribute if name == "__get__" else f"{attribute}="
        return KnownOperator(name, BY_NAME.get(name), name == "data=", QUERIES.get(name))
    if unpatched.may_be_patch(func):
        return KnownOperator(name, may_be_patch=True)
    if not is_builtin(func):  # its name says nothing about what it does
        return KnownOperator(name, table.rule_of(func))
    rule = BY_NAME.get(name)
    if rule is None and is_pointwise(name):
        rule = POINTWISE
    return KnownOperator(name, rule, works_in_place(name), QUERIES.get(name))


def dispatch(
    func: Function,
    args: Sequence[object],
    kwargs: Kwargs,
    name: str,
    rule: Rule | None,
    writes: bool = False,
    query: Handler | None = None,
) -> Any:
    """Returns `func(*args, **kwargs)`, computed by `rule` if possible."""
    if log := operand_log.current():
        read = operand_log.values_read(name, args, kwargs, writes)
        return log.run(name, read, writes, _dispatch, func, args, kwargs, name, rule, writes, query)
    return _dispatch(func, args, kwargs, name, rule, writes, query)


def _dispatch(
    func: Function,
    args: Sequence[object],
    kwargs: Kwargs,
    name: str,
    rule: Rule | None,
    writes: bool,
    query: Handler | None,
) -> Any:
    if views.rewinding.period:  # a checkpoint is recomputing
        args, kwargs = each_tensor((args, kwargs), views.as_before)
    signature = None
    call = running.call
    if call and rule and not writes:
        op = Op(name, func, args, kwargs, call)
        operands: list[Tensor] = []
        signature = decisions.signature(op, rule, operands)
        if signature and (remembered := call.decisions.get(signature)):
            _prepare_repeat(op, operands)
            return decisions.repeat(op, operands, remembered)

    operands = tensors_in((*args, *kwargs.values()), [])
    sharded = [x for x in operands if type(x) is Sharded]
    if not sharded:  # it is inside an argument of another type
        with compat.without_subclasses():
            return func(*args, **kwargs)

    op = Op(name, func, args, kwargs, call or sharded[0].call)
    if query:
        answer = query(op)
        if answer is not NotImplemented:
            return answer
    if op.call.ranks_may_differ and not is_bypassed():
        result = _dispatch_if_ranks_agree(op, rule, writes, operands, sharded)
        if result is not _NOTHING_IS_SPLIT:
            return result

    op.writes = writes | (kwargs.get("inplace") is True)
    op.call.operator = name
    targets = written_tensors(op) if op.writes or kwargs else []
    if is_bypassed():
        return bypass.run(op, sharded, targets)
    with_zeros = _prepare_operands(op, sharded)
    if with_zeros:
        args, kwargs = replace_tensors((args, kwargs), with_zeros)
        return dispatch(func, args, kwargs, name, rule, writes)
    return _run(op, rule, operands, sharded, targets, signature)


def _prepare_repeat(op: Op, operands: list[Tensor]) -> None:
    """Of all that `dispatch` does before a rule, an operator with a signature needs only this."""
    op.call.operator = op.name
    if not torch.is_grad_enabled():
        return
    has_plain_gradients = False
    for x in operands:
        if type(x) is Sharded:
            x.is_used = True
        elif x.requires_grad:
            has_plain_gradients = True
    if has_plain_gradients:
        _guard_plain_operands(op, operands, [])


def _run(
    op: Op,
    rule: Rule | None,
    operands: list[Tensor],
    sharded: list[Sharded],
    targets: list[Tensor],
    signature: Hashable | None,
) -> object:
    """Runs an operator whose operands are up to date. It writes to `targets`."""
    has_shards = any(map(is_split, sharded))
    has_plain_operands = len(sharded) < len(operands)
    if has_plain_operands and torch.is_grad_enabled() and (has_shards or running.call):
        _guard_plain_operands(op, operands, targets)

    is_collective = str(getattr(op.func, "__module__", "")).startswith("torch.distributed")
    if is_collective or op.name in _NEED_MEMORY:
        for x in sharded:
            if _exports_a_copy(op, x):
                return op.run(op.call.watch_export(op.name, full_tensor(x).clone()))
            views.make_whole(x)

    if rule and rule.kind == "pointwise" and _has_filled_out(op, operands):
        return op.kwargs["out"]
    may_use_rule = op.kwargs.get("out") is None and (has_shards or may_split())
    if not may_use_rule:
        rule = _disabled(rule)
    if targets:
        return run_in_place(op, rule, targets)
    outcome = results.compute(op, rule, operands)
    if signature:
        decisions.remember(op, signature, operands, outcome)
    return outcome.result


def _has_filled_out(op: Op, operands: list[Tensor]) -> bool:
    """Keeps the `out` of a pointwise operator split, unless PyTorch would resize it or raise."""
    out = op.kwargs.get("out")
    if not is_split(out) or (torch.is_grad_enabled() and any(x.requires_grad for x in operands)):
        return False
    result = op.func(*op.args, **{name: x for name, x in op.kwargs.items() if name != "out"})
    fits = (result.shape, result.dtype, result.device) == (out.shape, out.dtype, out.device)
    if fits:
        out.copy_(result)
    return fits


_NOTHING_IS_SPLIT = object()


def _dispatch_if_ranks_agree(
    op: Op, rule: Rule | None, writes: bool, operands: list[Tensor], sharded: list[Sharded]
) -> object:
    """Runs an operator in a hook or after the call, where this rank may be the only one to do so.

    Returns `_NOTHING_IS_SPLIT` without running it if it needs no other rank.
    """
    op.call.check_differentiable(sharded)
    if any(gathered_copy(x) is not x for x in sharded):
        args, kwargs = each_tensor((op.args, op.kwargs), gathered_copy)
        return dispatch(op.func, args, kwargs, op.name, rule, writes)
    for x in sharded:
        if x.is_stale:
            current(x)
    if not any(map(is_split, sharded)):
        return _NOTHING_IS_SPLIT
    run = functools.partial(dispatch, op.func, op.args, op.kwargs, op.name, rule, writes)
    op.call.operator = op.name
    result = after.run_if_common(op, operands, run)
    return run() if result is after.GATHERED else result


def _prepare_operands(op: Op, sharded: list[Sharded]) -> dict[int, Tensor]:
    """Brings stale views up to date, and records that the operands are used.

    Returns, by `id`, replacements for the operands whose skipped padding `op` reads as zeros.
    """
    grad_enabled = torch.is_grad_enabled()
    with_zeros: dict[int, Tensor] = {}
    for x in sharded:
        if x.is_stale:
            current(x)
        x.is_used |= grad_enabled
        if x.placement is not None and x.placement.skips_padding and takes_zeros(op, x):
            with_zeros[id(x)] = filled(x)
    return with_zeros


def _guard_plain_operands(op: Op, operands: list[Tensor], targets: list[Tensor]) -> None:
    """Has the gradients of tensors from outside the model averaged, which nothing else would do."""
    replacements = {}
    for x in operands:
        if type(x) is Sharded or not x.requires_grad:
            continue
        is_written = bool(targets) and id(x) in map(id, targets)
        guarded = foreign.guard(op.call, x, is_written)
        if guarded is not x:
            replacements[id(x)] = guarded
    if replacements:
        op.args, op.kwargs = replace_tensors((op.args, op.kwargs), replacements)


def _exports_a_copy(op: Op, x: Sharded) -> bool:
    """Whether `x` must stay split, as another layout would change what a checkpoint recomputes."""
    if op.name not in _EXPORTS or x.family is None or not x.family.root.local.requires_grad:
        return False
    return running.call is not None or compat.in_backward() or compat.in_checkpoint()


def _disabled(rule: Rule | None) -> Rule | None:
    """Returns what makes an operator run on whole tensors. A view must still be known as one."""
    if rule is None or rule.kind != "view":
        return None
    return rule._replace(apply=lambda op: NotImplemented)


Sharded.on_function = staticmethod(on_function)
Sharded.on_operator = staticmethod(bypass.on_operator)
