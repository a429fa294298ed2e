"""Follows a call into modules, custom autograd functions and checkpoints."""

from __future__ import annotations

import contextlib
import functools
import inspect
import types
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import CheckpointFunction

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, observer, reads, views
from seqsync.torch._sharded.activations import measuring
from seqsync.torch._sharded.call import Scope, SplitCall, is_bypassed, running, trusted
from seqsync.torch._sharded.dispatch import dispatch
from seqsync.torch._sharded.operators import BY_TARGET, Op, each_tensor, tensors_in
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    from_local,
    full_tensor,
    is_split,
    is_tracked,
    to_local,
)
from seqsync.torch._transport import group
from seqsync.torch._transport.memory import checksums

_WEIGHTED = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d
_CHECKPOINT = inspect.signature(CheckpointFunction.forward).parameters
_CALLABLES = types.FunctionType, types.MethodType, functools.partial


@functools.cache
def install() -> None:
    """Changes nothing for code that has no sharded tensor and runs outside a split call."""
    _compat.intercept_functions(apply)
    _compat.intercept_checkpoints(_Recomputed)


@contextlib.contextmanager
def entered(call: SplitCall | None, scope: Scope | None = None) -> Iterator[None]:
    """Makes `call` the running one."""
    previous = running.call, running.scope
    with scope.patches() if scope and scope is not running.scope else contextlib.nullcontext():
        _set(call, scope)
        try:
            yield
        finally:
            _set(*previous)


def _set(call: SplitCall | None, scope: Scope | None) -> None:
    if call and not running.call:
        running.hook = nn.modules.module.register_module_forward_pre_hook(_mark_input)
    elif running.call and not call:
        running.hook.remove()
    running.call, running.scope = call, scope


def data(x: Tensor) -> Tensor:
    result: Tensor = _DATA.__get__(x)
    return result


def _set_data(x: Tensor, value: Tensor) -> None:
    _DATA.__set__(x, full_tensor(value).detach().clone() if is_split(value) else full_tensor(value))


@contextlib.contextmanager
def watching_plain_tensors() -> Iterator[None]:
    """Plain tensors consult no `__torch_function__`, so some of their methods are replaced.

    `plain.data = sharded` would leave `plain` without memory, and a hook on a tensor that comes
    from parameters would see the gradient of this rank's tokens only.
    """
    if "data" in vars(Tensor):
        yield
        return
    tensor_class: Any = Tensor
    tensor_class.data = _CATCHING
    tensor_class.register_hook = register_hook
    tensor_class.retain_grad = retain_grad
    try:
        yield
    finally:
        tensor_class.register_hook = group.register_hook
        del tensor_class.data, tensor_class.retain_grad


@_compat.uncompiled
def register_hook(x: Tensor, hook: Callable[..., Any]) -> Any:
    foreign.before_hook(x)
    return group.register_hook(x, hook)


@_compat.uncompiled
def retain_grad(x: Tensor) -> None:
    foreign.before_hook(x)
    _RETAIN_GRAD(x)


# PyTorch passes these to `__torch_function__` in place of its own, so they need the same rules.
register_hook.__module__ = retain_grad.__module__ = "torch"
_RETAIN_GRAD = Tensor.retain_grad
_DATA: Any = Tensor.data
_CATCHING = property(data, _set_data)


def wrap_whole(call: SplitCall, x: Any) -> Any:
    """Lets operators split the plain `x`."""
    is_dense = type(x) is Tensor and x.layout == torch.strided and not x.is_nested
    return from_local(call, foreign.guard(call, x)) if is_dense else x


@_compat.uncompiled
def _mark_input(module: nn.Module, args: tuple[Any, ...]) -> Any:
    call = running.call
    if not (call and args and type(x := args[0]) is Tensor and x.ndim) or is_bypassed():
        return None
    has_matrix = isinstance(module, _WEIGHTED) or any(p.ndim > 1 for p in module.parameters(False))
    if has_matrix and (x.is_floating_point() or isinstance(module, nn.Embedding)):
        return wrap_whole(call, x), *args[1:]
    return None


def _unwrap(values: Sequence[Any]) -> tuple[list[Any], list[Any]]:
    """The parts in place of sharded tensors, and what `_rewrap` needs to wrap them again."""
    for x in values:
        if type(x) is Sharded:
            x.is_used |= torch.is_grad_enabled()
    layouts = [
        (x.call, x.axes, x.placement, x.strides, x.shared_id)
        if type(x) is Sharded and x.compute is None and current(x) is x
        else None
        for x in values
    ]
    return [x.local if kind else x for x, kind in zip(values, layouts, strict=True)], layouts


def _rewrap(values: Sequence[Any], layouts: Sequence[Any]) -> list[Any]:
    dressed = list(values)
    for i, layout in enumerate(layouts):
        if layout:
            dressed[i] = from_local(layout[0], values[i], *layout[1:3])
            dressed[i].strides, dressed[i].shared_id = layout[3:]
    return dressed


class _Resumed:
    """A function that a checkpoint calls later, as a part of the call that is running now.

    The checkpoint saves plain parts, so that hooks such as `save_on_cpu` gather nothing.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function, self.layouts = function, []  # type: ignore[var-annotated]
        self.state = running.call, running.scope
        self.masks: dict[int, Sharded] = {}

    def strip(self, args: Sequence[Any]) -> list[Any]:
        # A mask that has not been built is no input to save, since a checkpoint would detach it.
        self.masks = {
            i: x for i, x in enumerate(args) if type(x) is Sharded and x.mask_info is not None
        }
        parts, self.layouts = _unwrap([None if i in self.masks else x for i, x in enumerate(args)])
        if measurement := measuring.current:
            for part in tensors_in(parts, []):
                measurement.keep(part)
        return parts

    @functools.partial(_compat.uncompiled, recursive=False)
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        run, call = self.function, self.state[0]
        args = tuple(self.masks.get(i, x) for i, x in enumerate(args))
        if not call and not any(self.layouts):
            return run(*args, **kwargs)
        with contextlib.ExitStack() as stack:
            if call:
                call.enter_backward()
            if call and not running.call:
                stack.enter_context(call.surrounding_hooks())
                stack.enter_context(watching_plain_tensors())
            stack.enter_context(trusted())
            stack.enter_context(entered(*self.state))
            return run(*_rewrap(args, self.layouts), **kwargs)


class _Recomputed(_Resumed):
    """A non-reentrant checkpoint demands that operators save the shapes that they saved before."""

    def __init__(self, function: Callable[..., Any]) -> None:
        since = views.now()

        def run(*args: Any) -> Any:
            with views.rewound(since):
                return function(*args)

        super().__init__(run)


@functools.cache
def _is_checkpoint(cls: Any) -> bool:
    """Whether it is PyTorch's reentrant checkpoint or a copy of it, such as that of Open-Sora."""
    return inspect.signature(cls.forward).parameters.keys() == _CHECKPOINT.keys()


def _reentrant(apply: Callable[..., Any], function: Any, preserve: Any, *args: Any) -> Any:
    resumed = _Resumed(function)
    outputs: list[list[Any]] = []  # their layouts, after the first run

    def run(*parts: Any) -> Any:
        result = resumed(*parts)
        values = list(result) if isinstance(result, tuple) else [result]
        if not outputs:
            outputs.append(_unwrap(values)[1])
        for i, layout in enumerate(outputs[0]):  # a recomputation returns the same layouts
            values[i] = to_local(values[i], *layout[1:3]) if layout else full_tensor(values[i])
        return tuple(values) if isinstance(result, tuple) else values[0]

    call = running.call
    guarded = [foreign.guard(call, x) if call and type(x) is Tensor else x for x in args]
    result = apply(run, preserve, *resumed.strip(guarded))
    if isinstance(result, tuple):
        return tuple(_rewrap(result, outputs[0]))
    return _rewrap([result], outputs[0])[0]


def _identity(apply: Callable[..., Any], placement: Any, *args: Any) -> Any:
    # DDP passes its outputs through such a function, but needs that only for a static graph.
    is_optional = isinstance(placement, weakref.ref) and not getattr(
        placement(), "static_graph", True
    )
    waits = [is_optional and type(x) is Sharded and bool(x.head or x.compute) for x in args]
    passed = [x for x, is_waiting in zip(args, waits, strict=True) if not is_waiting]
    parts, layouts = _unwrap([current(x) if type(x) is Sharded else x for x in passed])
    wrapped = _rewrap(apply(placement, *parts), layouts) if parts else []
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
    if _is_checkpoint(cls) and not is_bypassed():
        return _reentrant(raw, *args)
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
        args = (_splitting(args[0]), *args[1:])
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


def _splitting(function: Callable[..., Any]) -> Callable[..., Any]:
    """`function` as a part of the running call, with whole results."""
    body = _Resumed(function)

    @functools.wraps(function, updated=() if isinstance(function, nn.Module) else ("__dict__",))
    def run(*args: Any, **kwargs: Any) -> Any:
        return each_tensor(body(*args, **kwargs), full_tensor)

    return run
