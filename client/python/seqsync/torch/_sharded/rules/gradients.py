"""Shows users' code the gradients of one process.

Inside the graph, a part has world_size times its gradient, and the gradient of a whole tensor is
the mean over the ranks.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._sharded import head, views
from seqsync.torch._sharded.call import SplitCall, agreed, running, trusted
from seqsync.torch._sharded.operators import Op, query
from seqsync.torch._sharded.reads import Reads, share
from seqsync.torch._sharded.script_hook import ScriptHook
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    entries,
    from_local,
    full_tensor,
    is_split,
    local_template,
    reattach,
    to_local,
)
from seqsync.torch._transport import group

Hook = Callable[[Tensor], Tensor | None]


def source_of(x: Sharded) -> Sharded:
    """The tensor that all uses of `x` pass their gradient to."""
    while x.origin is not None:
        x = x.origin.source
    return current(x)


def _observed(x: Sharded) -> Tensor:
    """The plain tensor that gets the gradient of `source_of(x)`."""
    source = source_of(x)
    if source.misses_gradient and source.trace:
        return head.observe(source)
    if source.misses_gradient and local_template(source).requires_grad:
        raise UnsupportedError(
            "these logits have been used without being computed whole, and then changed in place, "
            "so autograd has no gradient for them; call logits.retain_grad() first, before any "
            "other use"
        )
    source.filled = None if source.head else source.filled
    return source.local


def _reader(x: Sharded) -> Callable[[Tensor], Tensor]:
    """From the gradient of `source_of(x).local` to that of `x`. It refers to no graph."""
    source = source_of(x)
    adapters: list[Any] = []
    call, axes, placement, is_whole = source.call, source.axes, source.placement, not is_split(x)
    while x.origin is not None:
        adapters, x = [x.origin.adapt, *adapters], x.origin.source

    def read(grad: Tensor) -> Tensor:
        grad = (
            from_local(call, grad / call.group.size, axes, placement)
            if placement
            else call.group.mean(grad)
        )
        for adapt in filter(None, adapters):
            grad = adapt(grad)
        result: Tensor = full_tensor(grad) if is_whole else grad
        return result

    return read


def _observe(x: Sharded, hook: Hook, last: bool = False) -> Any:
    if not x.call.ranks_may_differ:
        return _register(x, hook, last)
    is_common = x.call.reads.agree_on_hook(x)
    return _register(x, _of_script(x.call, hook, is_common), last)


def _add_idle_hook(x: Sharded) -> None:
    """Another rank has a hook on `x`, which may need this rank's shard of the gradient."""
    _register(x, _of_script(x.call, lambda grad: None, is_common=False), last=False)


Reads.add_idle_hook = _add_idle_hook


def _of_script(call: SplitCall, hook: Hook, is_common: bool) -> Hook:
    def run(grad: Tensor) -> Tensor:
        script_hook = ScriptHook(call, [grad], is_common)
        try:
            returned = hook(grad)
            result = grad if returned is None else returned
            script_hook.end([result])
        finally:
            script_hook.close()
        return result

    return run


def _register(x: Sharded, hook: Hook, last: bool) -> Any:
    local, source, read = _observed(x), source_of(x), _reader(x)
    call, axes, placement, shape = source.call, source.axes, source.placement, source.shape
    is_adapted = x.origin is not None and x.origin.adapt is not None

    def observe(grad: Tensor | None) -> Tensor | None:
        if grad is None:
            return None
        call.enter_backward()
        with trusted():
            with agreed():
                seen = read(grad)
            version = _compat.version(getattr(seen, "local", seen))
            result = seen if (returned := hook(seen)) is None else returned
            if result is seen and version == _compat.version(getattr(seen, "local", seen)):
                return None
            if is_adapted or result.shape != shape:
                raise UnsupportedError("with per_rank_batches, a hook cannot change this gradient")
            changed: Tensor = to_local(result, axes, placement)
            return changed * call.group.size if placement else changed

    if last:  # after every other hook
        node, number = local.grad_fn, local.output_nr
        return node and node.register_prehook(lambda grads: observe(grads[number]))
    return group.register_hook(local, observe)


@query("register_hook")
def register_hook(op: Op) -> Any:
    x, hook = op.args[0], op.get(1, "hook")
    if str(getattr(hook, "__module__", "")).startswith("torch.distributed."):  # it only waits
        return [each.register_hook(hook) for each in entries(source_of(x))][0]
    return _observe(x, hook)


@query("retain_grad")
def retain_grad(op: Op) -> None:
    x = weakref.ref(op.args[0])

    def retain(grad: Tensor) -> None:
        if (y := x()) is not None:
            y.retained = grad if y.retained is None else y.retained + grad

    if not (local := source_of(op.args[0]).local).is_leaf and not op.args[0].retains:
        op.args[0].retains = True
        _observe(op.args[0], retain, last=True)
    elif not local.requires_grad:
        local.retain_grad()  # raises


@query("grad retains_grad")
def gradient(op: Op) -> Any:
    x = op.args[0]
    if op.func is torch.autograd.grad:
        return _grad(op)
    if op.name == "retains_grad":
        return x.retains
    if not local_template(source := source_of(x)).is_leaf:
        return x.retained
    grad = source.local.grad
    return grad if grad is None or not is_split(source) else _reader(x)(grad)


@query("grad=")
def set_gradient(op: Op) -> None:
    x, grad = op.args
    x.retained = grad
    if (source := source_of(x)).local.is_leaf:
        scale = source.call.group.size if is_split(source) else 1
        source.local.grad = (
            None if grad is None else to_local(grad, source.axes, source.placement) * scale
        )


@query("requires_grad_ requires_grad=")
def set_requires_grad(op: Op) -> Any:
    x, wanted = current(op.args[0]), op.get(1, "requires_grad", True)
    if wanted != x.local.requires_grad:
        x.local.requires_grad_(wanted)
        x.cached_layouts = x.filled = x.origin = None
        if x.steps:  # its views now pass their gradient to it
            views.unlink(x)
        if wanted and not is_split(x) and running.call:
            op.call.group.average_gradient(x.local)
        reattach(x)
    return x if op.name == "requires_grad_" else None


@query("backward")
def backward(op: Op) -> Any:
    """`Tensor.backward` and `torch.autograd.backward`."""
    inputs = op.kwargs.get("inputs")
    listed = [inputs] if isinstance(inputs, Tensor) else inputs or ()
    for x in (x for x in listed if type(x) is Sharded):
        x.retain_grad()
    args, kwargs = op.args, {**op.kwargs, "inputs": None}
    x, grad = args[0], kwargs.get("gradient")
    if is_split(x) and is_split(grad) and x.shape == grad.shape:  # as after a head in chunks
        args = (current(x).local,)
        kwargs["gradient"] = to_local(grad, x.axes, x.placement) * x.call.group.size
    args, kwargs = _compat.tree_map_only(Sharded, full_tensor, (args, kwargs))
    if inputs is not None:
        kwargs["inputs"] = [_observed(x) if type(x) is Sharded else x for x in listed]
    return op.func(*args, **kwargs)


def _grad(op: Op) -> Any:
    """`torch.autograd.grad`."""
    (outputs, inputs), kwargs = op.args, _compat.tree_map_only(Sharded, full_tensor, op.kwargs)
    local = [_observed(x) if type(x) is Sharded else x for x in inputs]
    grads = op.func(tuple(map(full_tensor, outputs)), local, **kwargs)
    results = tuple(
        _reader(x)(each) if type(x) is Sharded and each is not None else each
        for x, each in zip(inputs, grads, strict=True)
    )
    if not running.call:
        share(results)
    return results
