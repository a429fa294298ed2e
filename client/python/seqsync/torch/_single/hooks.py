"""Serves the script's hooks on the gradients of sharded tensors, and its reads of those.

    hidden.register_hook(lambda grad: grad.clamp(-1, 1))

All ranks add a hook. That of a helper obeys orders while the script's runs, and gets its result.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.offloading import backward_hooks
from seqsync.torch._sharded.offloading.backward_hooks import Gradients, NodeHook
from seqsync.torch._sharded.operators import Op, each_tensor
from seqsync.torch._sharded.rules import gradients
from seqsync.torch._sharded.tensor import Sharded, entries
from seqsync.torch._single import alone, backward, helper, messages
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import Box, has_number, lock, process, register
from seqsync.torch._transport.group import register_hook

_PRUNE_EVERY = 4096


def _in_script(hook: Callable[..., Any], values: Any) -> Any:
    """Returns `hook(values)` on all ranks, although only the script has the hook."""
    with lock:
        backward.meet("a hook")
        box = register(Box())
        shown = messages.on_all_ranks(None, publish, values)
    if not process.helpers:
        helper.serve()
        return box.value
    with patched(running, "is_agreed", False):
        order(_put, box, hook(shown), is_operator=False)
        messages.release()
    return box.value


def _put(box: Box, value: object) -> None:
    box.value = value


# Hooks on tensors


class _Removable:
    """The helpers keep their hook, so the script's must go on meeting them."""

    def __init__(self, hook: Box) -> None:
        self._hook = hook

    def remove(self) -> None:
        self._hook.value = None

    def __enter__(self) -> _Removable:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()


def add_hook(x: Sharded, hook: gradients.Hook) -> object:
    if x.head and gradients.is_hook_of_fabric(hook) and (trained := entries(x)):
        return register_hook(trained[0], hook)  # which leaves the logits deferred
    box = order(_add_hook, x, is_operator=False)
    box.value = hook
    return _Removable(box)


def _add_hook(x: Sharded) -> Box:
    box = Box()

    def call(grad: Tensor) -> Tensor:
        returned = box.value and box.value(grad)
        return grad if returned is None else returned

    gradients.add_hook(x, functools.partial(_in_script, call))
    return box


def after_meeting(as_local_hook: Callable[..., Any], x: Sharded, hook: Any) -> Any:
    """Wraps `gradients.as_local_hook`, whose result communicates."""
    return backward.after_meeting(("a hook", process.orders), as_local_hook(x, hook))


# Hooks on nodes

_tables_of_hooks: list[weakref.ref[dict[int, Any]]] = []  # of the nodes that the script has seen


class _ShardsGradients:
    """Takes the place of the gradients for a hook on a node. Most such hooks only note the time."""

    def refuse(self, *_: object) -> NoReturn:
        raise UnsupportedError(
            "a hook on the grad_fn of a sharded tensor would see only the script's shard; call "
            "register_hook on the tensor itself"
        )

    __getitem__ = __iter__ = __repr__ = refuse


def guard_node(node: Any) -> Any:
    """Returns the `grad_fn` of the script's shard, for the script's code."""
    if "register_hook" in getattr(node, "__dict__", ()):  # It awaits the hook of a module.
        return node
    if node is not None and backward.OF_SHARD not in node.metadata:
        node.metadata[backward.OF_SHARD] = True
        for add in node.register_prehook, node.register_hook:
            handle = add(_without_gradients)
            handle.remove()  # The node keeps the table, which later hooks share.
            _tables_of_hooks.append(handle.hooks_dict_ref)
        if len(_tables_of_hooks) % _PRUNE_EVERY == 0:
            guard_node_hooks()
    return node


def guard_node_hooks() -> None:
    """Precedes a backward pass. The hooks of PyTorch and of seqsync know of shards."""
    _tables_of_hooks[:] = [table for table in _tables_of_hooks if table() is not None]
    for hooks in (table() or {} for table in _tables_of_hooks):
        for key, hook in hooks.items():
            home = str(getattr(getattr(hook, "func", hook), "__module__", None))
            if not home.startswith(("seqsync.", "torch.")):
                hooks[key] = functools.partial(_without_gradients, hook)


def _without_gradients(hook: Callable[..., Any], *gradients: object) -> Any:
    given = [_ShardsGradients() for _ in gradients]
    result = hook(*given)
    return None if result is given[0] else result


# The full backward hooks of modules


def for_module_hooks(identity: Callable[..., Any], tensors: Sequence[Tensor]) -> tuple[Any, ...]:
    """Returns `identity(*tensors)`, on whose node PyTorch is about to register a hook."""
    if not any(has_number(x) and x.requires_grad for x in tensors):
        plain = [_stand_in(x) if type(x) is Sharded else x for x in tensors]
        pairs = zip(tensors, identity(*plain), strict=True)
        return tuple(x if type(x) is Sharded else y for x, y in pairs)
    passed = [x if x.requires_grad else _stand_in(x) for x in tensors]
    outputs = order(_through_identity, passed, is_operator=False)
    return tuple(y if x.requires_grad else x for x, y in zip(tensors, outputs, strict=True))


def _stand_in(x: Tensor) -> Tensor:
    """Nothing reads the values of a tensor without a gradient."""
    return torch.zeros((), dtype=x.dtype, device=x.device).expand(x.shape)


def _through_identity(tensors: list[Tensor]) -> tuple[Tensor, ...]:
    call = next(x.call for x in tensors if type(x) is Sharded)
    identity = compat.raw_apply(compat.backward_hook_function())
    place = "a module's hook", process.orders
    run = functools.partial(backward_hooks.run, call_hook=_call_module_hook)
    outputs = backward_hooks.apply(call, identity, tensors, backward.after_meeting(place, run))
    if not process.helpers:
        node = next(y.grad_fn for y in outputs if type(y) is Sharded and y.requires_grad)
        assert node
        node.register_hook(lambda *_: None)
    return publish(outputs)


def _call_module_hook(_: SplitCall, hook: NodeHook, grads: Gradients, given: Gradients) -> Any:
    def call(shown: Gradients) -> Gradients:
        shown_given = tuple(x if y is not None else None for x, y in zip(shown, given, strict=True))
        results = zip(shown, shown_given, hook(shown, shown_given) or shown, strict=True)
        return tuple(grad if result is as_given else result for grad, as_given, result in results)

    return _in_script(call, grads)


# Passes that begin or end at sharded tensors


def run_pass(op: Op) -> Any:
    """Serves `backward` and `torch.autograd.grad`."""
    returns = op.func is torch.autograd.grad
    inputs = op.args[1] if returns else op.kwargs.get("inputs")
    inputs = [inputs] if isinstance(inputs, Tensor) else list(inputs or ())
    with torch.enable_grad():
        args, kwargs = each_tensor((op.args[:1], op.kwargs | {"inputs": None}), _whole)
    del kwargs["inputs"]
    fills = kwargs.pop("materialize_grads", False)
    if fills:  # A helper would not learn which gradients the script has filled in.
        kwargs["allow_unused"] = True
    boxes = {id(x): order(_target, x, not returns) for x in inputs if has_number(x)}
    targets = [boxes[id(x)].value if id(x) in boxes else x for x in inputs]
    with patched(backward.thread, "next_targets", list(boxes.values())):
        if not returns:
            return op.func(*args, *op.args[1:], **kwargs, inputs=targets or None)
        grads = op.func(*args, targets, **kwargs)
    pairs = zip(inputs, grads, strict=True)
    read = [(x, _read(x, boxes.get(id(x)), grad)) for x, grad in pairs]
    return tuple(torch.zeros_like(x) if grad is None and fills else grad for x, grad in read)


def _whole(x: Tensor) -> Tensor:
    return alone.gather(x, "backward") if type(x) is Sharded else x


def _target(x: Sharded, retains: bool) -> Box:
    if retains:
        x.retain_grad()
    (target,) = gradients.plain_inputs([x])
    return register(Box(target))


def _read(x: Tensor, box: Box | None, grad: Tensor | None) -> Tensor | None:
    if box is None or grad is None:
        return grad
    box.value = grad
    with torch.set_grad_enabled(grad.requires_grad):
        return order(_gradient_in, x, box)


def _gradient_in(x: Sharded, box: Box) -> Tensor:
    """A pass that ends at its root has not needed the helpers."""
    return publish(gradients.reader(x)(box.value), [x])
