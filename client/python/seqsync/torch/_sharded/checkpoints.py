"""Follows a call into modules, custom autograd functions and checkpoints."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import CheckpointFunction

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign, views
from seqsync.torch._sharded.activations import measuring
from seqsync.torch._sharded.call import running, trusted
from seqsync.torch._sharded.entry import entered
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.plain import watching_plain_tensors
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    from_local,
    full_tensor,
    to_local,
)

_CHECKPOINT = inspect.signature(CheckpointFunction.forward).parameters


def unwrap(values: Sequence[Any]) -> tuple[list[Any], list[Any]]:
    """The parts in place of sharded tensors, and what `rewrap` needs to wrap them again."""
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


def rewrap(values: Sequence[Any], layouts: Sequence[Any]) -> list[Any]:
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
        parts, self.layouts = unwrap([None if i in self.masks else x for i, x in enumerate(args)])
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
            return run(*rewrap(args, self.layouts), **kwargs)


class Recomputed(_Resumed):
    """A non-reentrant checkpoint demands that operators save the shapes that they saved before."""

    def __init__(self, function: Callable[..., Any]) -> None:
        since = views.now()

        def run(*args: Any) -> Any:
            with views.rewound(since):
                return function(*args)

        super().__init__(run)


@functools.cache
def is_reentrant(cls: Any) -> bool:
    """Whether it is PyTorch's reentrant checkpoint or a copy of it, such as that of Open-Sora."""
    return inspect.signature(cls.forward).parameters.keys() == _CHECKPOINT.keys()


def run_reentrant(apply: Callable[..., Any], function: Any, preserve: Any, *args: Any) -> Any:
    resumed = _Resumed(function)
    outputs: list[list[Any]] = []  # their layouts, after the first run

    def run(*parts: Any) -> Any:
        result = resumed(*parts)
        values = list(result) if isinstance(result, tuple) else [result]
        if not outputs:
            outputs.append(unwrap(values)[1])
        for i, layout in enumerate(outputs[0]):  # a recomputation returns the same layouts
            values[i] = to_local(values[i], *layout[1:3]) if layout else full_tensor(values[i])
        return tuple(values) if isinstance(result, tuple) else values[0]

    call = running.call
    guarded = [foreign.guard(call, x) if call and type(x) is Tensor else x for x in args]
    result = apply(run, preserve, *resumed.strip(guarded))
    if isinstance(result, tuple):
        return tuple(rewrap(result, outputs[0]))
    return rewrap([result], outputs[0])[0]


def with_whole_results(function: Callable[..., Any]) -> Callable[..., Any]:
    """`function` as a part of the running call, with whole results."""
    body = _Resumed(function)

    @functools.wraps(function, updated=() if isinstance(function, nn.Module) else ("__dict__",))
    def run(*args: Any, **kwargs: Any) -> Any:
        return each_tensor(body(*args, **kwargs), full_tensor)

    return run
