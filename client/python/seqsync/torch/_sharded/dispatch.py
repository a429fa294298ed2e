"""Sends each operator on a sharded tensor to its rule, or runs it on whole tensors."""

from __future__ import annotations

import functools
import numbers
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import warn
from seqsync.torch import _compat
from seqsync.torch._sharded import after, bypass, foreign, geometry, head, views
from seqsync.torch._sharded import rules as rules  # which fill the table
from seqsync.torch._sharded.call import SplitCall, is_bypassed, may_split, running, source_line
from seqsync.torch._sharded.operators import (
    BY_NAME,
    BY_TARGET,
    QUERIES,
    Op,
    Rule,
    each_item,
    each_tensor,
    tensors_in,
)
from seqsync.torch._sharded.rules.pointwise import POINTWISE, is_pointwise, takes_zeros
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    filled,
    from_local,
    full_tensor,
    gathered_copy,
    is_split,
    is_tracked,
)

_SEQUENCES = tuple, list
_WRITERS = {
    f"__{name}__"
    for name in """setitem iadd isub imul itruediv idiv ifloordiv imod ipow iand ior ixor
    ilshift irshift""".split()
}
# They expose memory, which may be written unseen, or depend on where in it a tensor lies.
_EXPORTS = "numpy", "__array__", "__dlpack__"
_NEED_MEMORY = {
    *_EXPORTS,
    *"data_ptr untyped_storage storage storage_offset __cuda_array_interface__".split(),
    *"as_strided as_strided_scatter is_set_to".split(),
}


@functools.lru_cache(4096)
def _resolve(func: Any) -> tuple[str, Rule | None, bool, Any]:
    """The name of an operator, its rule, whether it works in place, and its query."""
    name = getattr(func, "__name__", None) or str(func)
    if name in ("__get__", "__set__"):
        owner = getattr(func.__self__, "fget", func.__self__).__name__
        name = owner if name == "__get__" else f"{owner}="
        return name, BY_NAME.get(name), name == "data=", QUERIES.get(name)
    module = getattr(func, "__module__", None) or "torch"  # methods have none
    if module.partition(".")[0] != "torch" or module.startswith(("torch._ops", "torch.jit")):
        return name, None, False, None
    writes = name in _WRITERS or (name[-1] == "_" and name[-2] != "_")
    rule = BY_NAME.get(name) or (POINTWISE if is_pointwise(name) else None)
    return name, rule, writes, QUERIES.get(name)


@_compat.uncompiled
def on_function(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name, rule, writes, query = _resolve(func)
    if not args and (first := kwargs.keys() & {"input", "query", "tensors"}):
        kwargs = dict(kwargs)
        args = (kwargs.pop(min(first)),)
    rule = BY_TARGET.get(func, rule) if BY_TARGET else rule
    return dispatch(func, args, kwargs, name, rule, writes, query)


def dispatch(
    func: Any,
    args: Any,
    kwargs: dict[str, Any],
    name: str,
    rule: Rule | None,
    writes: bool = False,
    query: Any = None,
) -> Any:
    if views.rewinding.period:
        args, kwargs = each_tensor((args, kwargs), views.as_before)
    operands = tensors_in(kwargs.values(), tensors_in(args, []))
    sharded = [x for x in operands if type(x) is Sharded]
    if not sharded:  # it is inside an argument of another type
        with _compat.without_subclasses():
            return func(*args, **kwargs)
    op = Op(name, func, args, kwargs, running.call or sharded[0].call)
    if query and (result := query(op)) is not NotImplemented:
        return result
    if op.call.ranks_may_differ and not is_bypassed():
        if any(gathered_copy(x) is not x for x in sharded):
            args, kwargs = each_tensor((args, kwargs), gathered_copy)
            return dispatch(func, args, kwargs, name, rule, writes)
        for x in sharded:
            if x.is_stale:
                current(x)
        if any(map(is_split, sharded)):
            run = functools.partial(dispatch, func, args, kwargs, name, rule, writes)
            op.call.operator = name
            result = after.run_if_common(op, operands, run)
            return run() if result is after.GATHERED else result
    op.writes = writes or kwargs.get("inplace") is True
    targets = tensors_in([kwargs.get("out"), args[0] if op.writes and args else None], [])
    op.call.operator = name
    if is_bypassed():
        return bypass.run(op, sharded, targets)
    trains, zeros = torch.is_grad_enabled(), {}
    for x in sharded:
        if x.is_stale:
            current(x)
        x.is_used |= trains
        if x.placement is not None and x.placement.skips_padding and takes_zeros(op, x):
            zeros[id(x)] = filled(x)
    if zeros:
        args, kwargs = each_tensor((args, kwargs), lambda x: zeros.get(id(x), x))
        return dispatch(func, args, kwargs, name, rule, writes)
    has_parts = any(x.placement is not None for x in sharded)
    if trains and (has_parts or running.call) and len(sharded) < len(operands):
        _guard(op, operands, targets)
    is_collective = str(getattr(func, "__module__", "")).startswith("torch.distributed")
    if is_collective and running.call and name.startswith(("all_", "reduce")):
        warn(
            f"{name} at {source_line()} gets the whole batch on every rank, so a sum or a gather "
            "counts it once for each; switch off the model's own synchronization"
        )
    if name in _NEED_MEMORY or is_collective:
        for x in sharded:
            # Another layout would change what a checkpoint recomputes.
            if name in _EXPORTS and x.family and views.members(x)[0].local.requires_grad:
                return op.run(full_tensor(x).clone())
            views.make_whole(x)
    if kwargs.get("out") is not None or not (has_parts or may_split()):
        rule = None if rule is None or rule.kind != "view" else rule._replace(apply=_unknown)
    if targets:
        return _write(op, rule, targets)
    return _compute(op, rule, operands)


def _unknown(op: Op) -> Any:
    return NotImplemented


def _guard(op: Op, operands: list[Tensor], targets: list[Tensor]) -> None:
    copies = {}
    for x in operands:
        if type(x) is not Sharded and x.requires_grad:
            if (y := foreign.guard(op.call, x, any(x is other for other in targets))) is not x:
                copies[id(x)] = y
    if copies:
        op.args, op.kwargs = each_tensor((op.args, op.kwargs), lambda x: copies.get(id(x), x))


def _compute(op: Op, rule: Rule | None, operands: list[Tensor]) -> Any:
    kind, expected = rule.kind if rule else "", None
    if kind == "view" and any(map(is_tracked, operands)):
        op.args = (op.args[0], *map(_number, op.args[1:]))
        op.kwargs = {name: _number(value) for name, value in op.kwargs.items()}
        if len(operands) > 1:
            operands = tensors_in(op.kwargs.values(), tensors_in(op.args, []))
        if op.name != "__getitem__" or len(operands) == 1:  # else it copies
            expected = geometry.results(op.func, op.args, op.kwargs)
        if expected is None and op.name == "view":  # our strides may be too strict
            shapes = geometry.results(Tensor.reshape, op.args, op.kwargs)
            expected = shapes and [each._replace(view_of=0) for each in shapes]
        if expected and len(expected) == 1 and expected[0].is_operand and op.name != "data":
            if not isinstance(op.args[0], list | tuple):
                return operands[expected[0].view_of or 0]
    result, sources = _evaluate(op, rule, operands)
    if kind == "pointwise" and is_split(result) and id(result) not in map(id, operands):
        if "memory_format" in op.kwargs:
            expected = geometry.results(op.func, op.args, op.kwargs)
        elif not all(map(_is_contiguous, operands)):
            each = tuple((tuple(x.shape), x.stride()) for x in operands)
            result.strides = geometry.elementwise(tuple(result.shape), each)
    elif kind == "copy" and sources is None and not all(map(_is_contiguous, operands)):
        expected = geometry.results(op.func, op.args, op.kwargs)
    if expected is None and sources is None and type(result) is Sharded:
        return result
    many = isinstance(result, _SEQUENCES)
    results = list(result) if many else [result]
    for i, y in enumerate(results):
        if isinstance(y, Tensor) and id(y) not in map(id, operands):
            twin = expected[i] if expected and len(expected) == len(results) else None
            results[i] = _finish(op, operands, sources, y, i if many else None, twin)
    if not many:
        return results[0]
    new = iter(results)
    return each_item(result, lambda _: next(new))


def _is_contiguous(x: Tensor) -> bool:
    return x.strides is None if type(x) is Sharded else x.is_contiguous()


def _number(value: Any) -> Any:
    """Plain ints for the tensors and NumPy numbers that stand for sizes and indices."""
    if type(value) is int or value is None or value is ...:
        return value
    if isinstance(value, _SEQUENCES):
        return each_item(value, _number)
    if isinstance(value, Tensor):
        return int(value) if not value.ndim and value.dtype in (torch.int64, torch.int32) else value
    if type(value) is slice:
        return slice(_number(value.start), _number(value.stop), _number(value.step))
    return int(value) if type(value) is not bool and isinstance(value, numbers.Integral) else value


def _evaluate(op: Op, rule: Rule | None, operands: list[Tensor]) -> tuple[Any, list[Tensor] | None]:
    """The result, and the whole operands if no rule has served."""
    result, sources = NotImplemented, None
    if rule and op.args:
        if type(x := op.args[0]) is Sharded and x.head:
            result = head.apply(op, x)
        result = rule.apply(op) if result is NotImplemented else result
    if result is NotImplemented:
        result, sources = run_whole(op, operands)
    if op.flops and op.call.in_forward:
        op.call.flops[sources is None] += op.flops
    return result, sources


def _finish(
    op: Op,
    operands: list[Tensor],
    sources: list[Tensor] | None,
    y: Tensor,
    index: int | None,
    twin: geometry.Result | None,
) -> Tensor:
    """Gives a result the strides and the views that it has in one process."""
    shared = twin.view_of if twin else None
    if sources is not None and type(y) is not Sharded:
        for i, source in enumerate(sources):
            if is_tracked(operands[i]) and y.layout == torch.strided:
                if _compat.is_alias(source, y):
                    y, shared = (y.clone(), None) if twin and shared is None else (y, i)
                    if twin is None and hasattr(torch.ops.aten, op.name):  # for its strides
                        found = geometry.results(op.func, op.args, op.kwargs)
                        twin = found[index or 0] if found else None
                    break
    if shared is not None and is_tracked(source := operands[shared]):
        view = y if type(y) is Sharded else from_local(op.call, y)
        view.strides, view.shared_id = twin.strides if twin else view.strides, source.shared_id
        detaches = op.name in ("detach", "data")
        views.link(view, source, _step(op, source, index), detaches)
        return view
    if twin and is_split(y):
        y.strides = twin.strides
    return y if type(y) is not Tensor else mark(op.call, y)


def _step(op: Op, source: Tensor, index: int | None) -> Callable[[Tensor], Tensor]:
    """Repeats a view operator on another tensor. It does not refer to `source`."""
    func, trains = op.func, torch.is_grad_enabled()
    arguments = (_SOURCE, *op.args[1:]), op.kwargs
    if op.args[0] is not source:
        arguments = each_tensor((op.args, op.kwargs), lambda x: _SOURCE if x is source else x)

    def step(y: Tensor) -> Tensor:
        args, kwargs = each_tensor(arguments, lambda x: y if x is _SOURCE else x)
        with torch.set_grad_enabled(trains):
            result = func(*args, **kwargs)
        view: Tensor = result if index is None else result[index]
        return view

    return step


_SOURCE = torch.empty(0, device="meta")


def mark(call: SplitCall, x: Tensor) -> Tensor:
    """While a call runs, whole values stay wrapped, so that a linear layer can split them."""
    wraps = running.call and x.ndim > 1 and x.layout == torch.strided and not x.is_nested
    if wraps and (x.is_floating_point() or x.is_complex()):
        return from_local(call, x)
    return foreign.expose(x) if running.call else x


def run_whole(op: Op, operands: list[Tensor]) -> tuple[Any, list[Tensor]]:
    """The rule for every other operator."""
    sources = [full_tensor(x) for x in operands]
    versions = [_compat.version(x) for x in sources]
    args, kwargs = each_tensor((op.args, op.kwargs), full_tensor)
    result = op.func(*args, **kwargs)
    for x, source, version in zip(operands, sources, versions, strict=True):
        if type(x) is Sharded and _compat.version(source) != version:  # as a custom operator may
            if is_tracked(x) and (whole := views.make_whole(x)) is not source:
                whole.copy_(source)
            views.follow(x)
    if op.flops is None and op.call.in_forward:  # a guess, as for a recurrent network
        inside = (p for x in op.args if isinstance(x, nn.Module) for p in x.parameters())
        weights = sum(
            x.numel() for x in (*operands, *inside) if isinstance(x, nn.Parameter) and x.ndim > 1
        )
        rows = max(x.shape[:-1].numel() for x in operands if type(x) is Sharded)
        op.flops = 2 * rows * weights if op.name not in _LIGHT else 0
    same = {id(y): x for x, y in zip(operands, sources, strict=True) if _stays(op, x)}
    return each_tensor(result, lambda y: same.get(id(y), y)), sources


_LIGHT = "cat stack concat embedding __getitem__ __setitem__ index_select layer_norm".split()


def _stays(op: Op, x: Tensor) -> bool:
    """Whether an operator that returns the value of `x` returns `x`, and not a plain tensor."""
    return op.writes or running.call is not None or is_tracked(x) or "out" in op.kwargs


def _write(op: Op, rule: Rule | None, targets: list[Tensor]) -> Any:
    x, operands = targets[0], tensors_in(op.kwargs.values(), tensors_in(op.args, []))
    adds_history = torch.is_grad_enabled() and any(y.requires_grad for y in operands)
    by_rule = op.writes and len(targets) == 1
    if rule and by_rule and is_split(x) and views.can_write_parts(x, adds_history):
        result = rule.apply(op)
        if result is not NotImplemented:
            views.written(x)
            return result
    others = [each for each in targets if type(each) is Sharded]
    for target in others:
        for member in views.members(target):
            member.is_attached = False
        views.make_whole(target)
    result = run_whole(op, operands)[0]
    for target in others:
        views.follow(target)
    for each in targets:
        if type(each) is Tensor:
            foreign.expose(_compat.base_of(each))
    return result


Sharded.on_function, Sharded.on_operator = (
    staticmethod(on_function),
    staticmethod(bypass.on_operator),
)
