"""Sends each operator on a sharded tensor to its rule, or runs it on whole tensors."""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, geometry, moves, views
from seqsync.torch._sharded import rules as rules  # which fill the table
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall, is_bypassed, running
from seqsync.torch._sharded.operators import BY_NAME, BY_TARGET, QUERIES, Op, Rule
from seqsync.torch._sharded.rules.pointwise import POINTWISE, is_pointwise
from seqsync.torch._sharded.tensor import (
    Origin,
    Sharded,
    current,
    form,
    is_split,
    is_tracked,
    make,
    relayout,
)

_WRITERS = {
    f"__{name}__"
    for name in """setitem set iadd isub imul itruediv idiv ifloordiv imod ipow iand ior ixor
    ilshift irshift""".split()
}
# They expose memory, which may be written unseen, or depend on where in it a tensor lies.
_NEED_MEMORY = {
    *"data_ptr untyped_storage storage storage_offset numpy __array__ __dlpack__".split(),
    *"as_strided as_strided_scatter __cuda_array_interface__ is_set_to".split(),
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


def each_item(values: Any, function: Callable[[Any], Any]) -> Any:
    items = list(map(function, values))
    if all(map(operator.is_, items, values)):
        return values
    return type(values)(*items) if hasattr(values, "_fields") else type(values)(items)


def each_tensor(value: Any, function: Callable[[Any], Any]) -> Any:
    """`value` with `function` applied to the tensors in it."""
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, tuple | list):
        return each_item(value, lambda item: each_tensor(item, function))
    if type(value) is dict:
        return {key: each_tensor(item, function) for key, item in value.items()}
    if type(value) is slice:
        return slice(*(each_tensor(x, function) for x in (value.start, value.stop, value.step)))
    return value


def tensors_in(values: Any, found: list[Tensor]) -> list[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            found.append(value)
        elif isinstance(value, tuple | list):
            tensors_in(value, found)
        elif type(value) is dict:
            tensors_in(value.values(), found)
        elif type(value) is slice:
            tensors_in((value.start, value.stop, value.step), found)
    return found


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
    operands = tensors_in(kwargs.values(), tensors_in(args, []))
    sharded = [x for x in operands if type(x) is Sharded]
    if not sharded:  # it is inside an argument of another type
        with _compat.without_subclasses():
            return func(*args, **kwargs)
    op = Op(name, func, args, kwargs, running.call or sharded[0].call)
    if query and (result := query(op)) is not NotImplemented:
        return result
    op.writes = writes or kwargs.get("inplace") is True
    targets = tensors_in([kwargs.get("out"), args[0] if op.writes and args else None], [])
    op.call.operator = name
    if is_bypassed():
        return _bypass(op, sharded, targets)
    trains, has_gaps = torch.is_grad_enabled(), False
    for x in sharded:
        if x.is_stale:
            current(x)
        x.is_used |= trains
        has_gaps |= x.owner is not None and x.owner.has_gaps
    if has_gaps and not running.scope:
        return dispatch(func, *each_tensor((args, kwargs), filled), name, rule, writes)
    has_parts = any(x.owner is not None for x in sharded)
    if trains and (has_parts or running.call) and len(sharded) < len(operands):
        _guard(op, operands, targets)
    if name in _NEED_MEMORY:
        views.make_whole(sharded[0])
    if "out" in kwargs and kwargs["out"] is not None or not (has_parts or running.call):
        rule = None if rule is None or rule.kind != "view" else rule._replace(apply=_unknown)
    if targets:
        return _write(op, rule, targets)
    if running.call or not has_parts:
        return _compute(op, rule, operands)
    with _comparing(op, operands) as digest:
        result = _compute(op, rule, operands)
        return each_tensor(result, lambda y: _after_call(y, digest, sharded))


def filled(x: Any) -> Any:
    """Outside the model that has skipped it, padding is zeros."""
    if not (is_split(x) and x.owner.has_gaps):
        return x
    if x.filled is None:
        x.filled = relayout(x, x.call, x.axes, moves.without_gaps(x.call, x.owner))
        x.filled.origin = Origin(make(x.call, x.held, x.axes, x.owner))
    return x.filled


def _unknown(op: Op) -> Any:
    return NotImplemented


def _guard(op: Op, operands: list[Tensor], targets: list[Tensor]) -> None:
    copies = {}
    for x in operands:
        if type(x) is not Sharded and x.requires_grad and id(x) not in op.call.parameters:
            if (y := foreign.guard(op.call, x, any(x is other for other in targets))) is not x:
                copies[id(x)] = y
    if copies:
        op.args, op.kwargs = each_tensor((op.args, op.kwargs), lambda x: copies.get(id(x), x))


def _compute(op: Op, rule: Rule | None, operands: list[Tensor]) -> Any:
    kind, expected = rule.kind if rule else "", None
    if kind == "view" and any(map(is_tracked, operands)):
        op.args = (op.args[0], *each_tensor(tuple(op.args[1:]), _number))
        operands = tensors_in(op.kwargs.values(), tensors_in(op.args, []))
        expected = geometry.results(op.func, op.args, op.kwargs)
        if expected is None and op.name in ("view", "view_as"):  # our strides may be too strict
            reshape = getattr(Tensor, op.name.replace("view", "reshape"))
            shapes = geometry.results(reshape, op.args, op.kwargs)
            expected = shapes and [each._replace(view_of=0) for each in shapes]
        if expected and len(expected) == 1 and expected[0].is_operand and op.name != "data":
            if not isinstance(op.args[0], list | tuple):
                return operands[expected[0].view_of or 0]
    result, sources = _evaluate(op, rule, operands)
    if kind == "pointwise" and is_split(result) and not any(result is x for x in operands):
        if "memory_format" in op.kwargs:
            expected = geometry.results(op.func, op.args, op.kwargs)
        elif not all(map(_is_contiguous, operands)):
            shapes = tuple((tuple(x.shape), x.stride()) for x in operands)
            result.strides = geometry.elementwise(tuple(result.shape), shapes)
    elif kind == "copy" and sources is None and not all(map(_is_contiguous, operands)):
        expected = geometry.results(op.func, op.args, op.kwargs)
    many = isinstance(result, tuple | list)
    results = list(result) if many else [result]
    for i, y in enumerate(results):
        if isinstance(y, Tensor) and not any(y is x for x in operands):
            twin = expected[i] if expected and len(expected) == len(results) else None
            results[i] = _finish(op, rule, operands, sources, y, i if many else None, twin)
    if not many:
        return results[0]
    new = iter(results)
    return each_item(result, lambda _: next(new))


def _is_contiguous(x: Tensor) -> bool:
    return x.strides is None if type(x) is Sharded else x.is_contiguous()


def _number(x: Tensor) -> Any:
    """A tensor that stands for a size or an index."""
    return int(x) if x.ndim == 0 and x.dtype in (torch.int64, torch.int32) else x


def _evaluate(op: Op, rule: Rule | None, operands: list[Tensor]) -> tuple[Any, list[Tensor] | None]:
    """The result, and the whole operands if no rule has served."""
    result = rule.apply(op) if rule and op.args else NotImplemented
    sources = None
    if result is NotImplemented:
        result, sources = run_whole(op, operands)
    if op.flops and op.call.in_forward:
        op.call.flops[sources is None] += op.flops
    return result, sources


def _finish(
    op: Op,
    rule: Rule | None,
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
                    break
    if shared is not None and is_tracked(source := operands[shared]):
        view = y if type(y) is Sharded else make(op.call, y)
        view.strides, view.digest = twin.strides if twin else view.strides, source.digest
        trains = torch.is_grad_enabled()

        def replay() -> Tensor:
            for x in operands:
                if type(x) is Sharded:
                    current(x)
            with torch.set_grad_enabled(trains):
                result = _evaluate(op, rule, operands)[0]
            again: Tensor = result if index is None else result[index]
            return again

        views.link(view, source, replay)
        return view
    if twin and is_split(y):
        y.strides = twin.strides
    return y if type(y) is not Tensor else mark(op.call, y)


def mark(call: SplitCall, x: Tensor) -> Tensor:
    """While a call runs, whole values stay wrapped, so that a linear layer can split them."""
    wraps = running.call and x.ndim > 1 and x.layout == torch.strided and not x.is_nested
    return make(call, x) if wraps and (x.is_floating_point() or x.is_complex()) else x


def run_whole(op: Op, operands: list[Tensor]) -> tuple[Any, list[Tensor]]:
    """The rule for every other operator."""
    sources = [form(x) for x in operands]
    versions = [_compat.version(x) for x in sources]
    args, kwargs = each_tensor((op.args, op.kwargs), form)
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
    if rule and op.writes and len(targets) == 1 and is_split(x) and views.can_write_parts(x):
        with contextlib.nullcontext(0) if running.call else _comparing(op, operands) as digest:
            result = rule.apply(op)
        if result is not NotImplemented:
            views.written(x)
            for member in views.family(x):
                member.digest = digest
            return result
    others = [each for each in targets if type(each) is Sharded]
    for target in others:
        for member in views.family(target):
            member.is_attached = False
        views.make_whole(target)
    result = run_whole(op, operands)[0]
    for target in others:
        views.follow(target)
    return result


@contextlib.contextmanager
def _comparing(op: Op, operands: list[Tensor]) -> Iterator[int]:
    """After a call, ranks compare a digest of the operator before they communicate for it."""
    scalars = [x for x in (*op.args, *op.kwargs.values()) if isinstance(x, int | float)]
    digest = zlib.crc32(repr((op.name, scalars, [tuple(x.shape) for x in operands])).encode())
    for x in operands:
        if is_split(x):
            digest = zlib.crc32(repr(x.digest).encode(), digest)
        elif not foreign.is_parameter(op.call, x) and getattr(x, "compute", None) is None:
            digest = foreign.digest(digest, form(x))
    previous, running.digest = running.digest, digest
    try:
        yield digest
    finally:
        running.digest = previous


def _after_call(y: Tensor, digest: int, operands: list[Sharded]) -> Tensor:
    """Gathers a result with few rows or few columns, so that one rank can read it alone."""
    if not is_split(y) or any(y is x for x in operands):
        return y
    y.digest = digest
    if y.root is not None or min(y.owner.total, y.numel() // y.owner.total) > MIN_TOKENS:
        return y
    whole: Tensor = form(y)
    return whole


def _bypass(op: Op, sharded: list[Sharded], targets: list[Tensor]) -> Any:
    """Inside `torch.vmap`, or in a custom autograd function that `functions.py` has not seen."""
    _check_bypass(op.name, sharded, targets)
    frame: Any = sys._getframe()
    while (frame := frame.f_back) and not _compat.in_backward():
        ctx = frame.f_locals.get("ctx") if frame.f_code.co_name == "forward" else None
        if isinstance(ctx, torch.autograd.function.BackwardCFunction):
            if any(map(_needs_gradient, sharded)) and not hasattr(ctx, "_seqsync_averages"):
                mean = functools.partial(each_tensor, function=op.call.group.mean)
                vars(ctx)["_seqsync_averages"] = ctx.register_prehook(mean)
            break
    args, kwargs = each_tensor((op.args, op.kwargs), form)
    return op.func(*args, **kwargs)


def _needs_gradient(x: Sharded) -> bool:
    return x.held.requires_grad


def _check_bypass(name: str, sharded: list[Sharded], targets: list[Any]) -> None:
    for x in sharded:
        is_target = any(x is target for target in targets)
        if _needs_gradient(x) and (is_target or not x.is_attached) and not _compat.in_backward():
            raise UnsupportedError(
                f"{name} gets a sharded tensor in code that seqsync cannot follow, such as an "
                "alias of a custom function's apply, and it is or was changed in place; pass "
                "that code seqsync.torch.whole(x)"
            )
        if is_target:
            views.make_whole(x)


@_compat.uncompiled
def on_operator(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """An operator has reached a wrapper from C++, below autograd."""
    sharded = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    sharded[0].call.operator = str(func)
    if "_local_scalar_dense" not in str(func):
        targets = tensors_in(_compat.written_arguments(func, args, kwargs), [])
        _check_bypass(str(func), sharded, targets)
    plain = {id(x): form(x).detach() for x in sharded}
    args, kwargs = each_tensor((args, kwargs), lambda x: plain.get(id(x), x))
    return func(*args, **kwargs)


Sharded.on_function, Sharded.on_operator = staticmethod(on_function), staticmethod(on_operator)
