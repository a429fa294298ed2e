"""Follows a call into modules, custom autograd functions and checkpoints."""

from __future__ import annotations

import contextlib
import functools
import types
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, observer, reads, views
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.checkpoints import (
    Recomputed,
    is_reentrant,
    rewrap,
    run_reentrant,
    unwrap,
    with_whole_results,
)
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.entry import entered, wrap_whole
from seqsync.torch._sharded.operators import BY_TARGET, Op, tensors_in
from seqsync.torch._sharded.plain import watching_plain_tensors
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    full_tensor,
    is_split,
    is_tracked,
)
from seqsync.torch._transport.memory import checksums

__all__ = ["apply", "entered", "install", "watching_plain_tensors", "wrap_whole"]

_CALLABLES = types.FunctionType, types.MethodType, functools.partial


@functools.cache
def install() -> None:
    """Changes nothing for code that has no sharded tensor and runs outside a split call."""
    _compat.intercept_functions(apply)
    _compat.intercept_checkpoints(Recomputed)


def _identity(apply: Callable[..., Any], placement: Any, *args: Any) -> Any:
    # DDP passes its outputs through such a function, but needs that only for a static graph.
    is_optional = isinstance(placement, weakref.ref) and not getattr(
        placement(), "static_graph", True
    )
    waits = [is_optional and type(x) is Sharded and bool(x.head or x.compute) for x in args]
    passed = [x for x, is_waiting in zip(args, waits, strict=True) if not is_waiting]
    parts, layouts = unwrap([current(x) if type(x) is Sharded else x for x in passed])
    wrapped = rewrap(apply(placement, *parts), layouts) if parts else []
    if not running.call:  # they replace the outputs of a model
        reads.share(wrapped)
    results = iter(wrapped)
    return tuple(
        x if is_waiting else next(results) for x, is_waiting in zip(args, waits, strict=True)
    )


def apply(cls: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces `torch.autograd.Function.apply`."""
    if running.call is None and Sharded not in map(type, args):
        return _compat.raw_apply(cls)(*args, **kwargs)
    return _apply(cls, args, kwargs)


@_compat.uncompiled
def _apply(cls: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    raw, name = _compat.raw_apply(cls), f"{cls.__module__}.{cls.__qualname__}"
    sharded = [x for x in tensors_in((args, kwargs), []) if type(x) is Sharded]
    if is_reentrant(cls) and not is_bypassed():
        return run_reentrant(raw, *args)
    if not sharded:
        with entered(None) if name.partition(".")[0] != "seqsync" else contextlib.nullcontext():
            result = raw(*args, **kwargs)
        if name.partition(".")[0] not in ("seqsync", "torch"):
            for y in tensors_in([result], []):
                foreign.expose(y)  # its backward method may not be linear in the gradient
        return result
    if name in _compat.IDENTITY_FUNCTIONS:
        return _identity(raw, *args)
    call, rule = running.call or sharded[0].call, BY_TARGET.get(cls) or BY_TARGET.get(name)
    bodies = (*_CALLABLES, nn.Module) if "checkpoint" in name.lower() else _CALLABLES
    if running.call and args and isinstance(args[0], bodies):
        # Another kind of checkpoint keeps whole inputs, but its body is split.
        args = (with_whole_results(args[0]), *args[1:])
    written: list[tuple[Sharded, Tensor]] = []  # operands, and their gathered copies

    def on_parts(*plain: Any, **options: Any) -> Any:
        with entered(None):
            return raw(*plain, **options)

    def on_whole(*plain: Any, **options: Any) -> Any:
        is_shared = running.call is not None or any(map(is_split, sharded))
        if any(map(is_split, sharded)) and call.group.size > 1 and not _compat.in_backward():
            call.operator = cls.__name__
            call.count_gather(0)  # lists it even if an earlier operator has gathered its operands
        copies = [(x, full_tensor(x)) for x in sharded if is_tracked(x) and x.filled is None]
        before = _checksums([copy for _, copy in copies])
        result = on_parts(*plain, **options)
        after = _checksums([copy for _, copy in copies])
        written.extend(pair for pair, a, b in zip(copies, before, after, strict=True) if a != b)
        for y in tensors_in([result], []) if is_shared else ():
            if y.requires_grad:  # its backward method may not be linear in the gradient
                call.group.average_gradient(y)
        return result

    def by_rule(op: Op) -> Any:
        assert rule
        op.func = on_parts
        try:
            return rule.apply(op)
        finally:
            op.func = on_whole

    own_rule = rule and rule._replace(apply=by_rule)
    run = functools.partial(dispatch, on_whole, args, kwargs, cls.__name__, own_rule)
    result = observer.observe(cls.__name__, (args, kwargs), run)
    for x, copy in written:
        _keep_write(x, copy)
    return result


_checksums = _compat.unrecorded(checksums)


def _keep_write(x: Sharded, copy: Tensor) -> None:
    """A kernel has written through the pointer of the gathered `copy`, unseen by PyTorch."""
    if (whole := views.make_whole(x)) is not copy:
        whole.data.copy_(copy.detach())
    views.follow(x)
