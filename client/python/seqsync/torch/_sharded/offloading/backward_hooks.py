"""Runs a module's full backward hooks without gathering the gradients that they do not read.

    block.register_full_backward_hook(lambda *_: move_weights(block))

PyTorch passes the module's inputs and outputs through an identity function, and calls the hooks
from its nodes. Here that function gets the shards. The hooks get sharded tensors with the gradients
of one process, as a hook on a tensor does (see rules/gradients.py).
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, agreed, trusted
from seqsync.torch._sharded.interop import checkpoints
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.lone_reads.script_hook import ScriptHook
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    from_local,
    full_tensor,
    is_split,
    to_local,
    version_of,
)

Gradients = tuple[Tensor | None, ...]
NodeHook = Callable[[Gradients, Gradients], Gradients | None]


class _Operand(NamedTuple):
    """What converts the gradient of a tensor. It refers to no graph."""

    spec: checkpoints.Spec | None  # None if it is whole
    shape: torch.Size
    requires_grad: bool

    def read(self, call: SplitCall, grad: Tensor) -> Tensor:
        """Returns the gradient of one process for that of the local tensor."""
        if not self.requires_grad:
            return grad.expand(self.shape)
        if self.spec is None:
            return call.group.mean(grad)
        return from_local(call, grad / call.group.size, self.spec.axes, self.spec.placement)

    def write(self, call: SplitCall, grad: Tensor | None) -> Tensor | None:
        """Undoes `read`."""
        if grad is None or not self.requires_grad:
            return None
        if grad.shape != self.shape:
            raise RuntimeError(
                f"a backward hook has returned a gradient of the shape {tuple(grad.shape)} for a "
                f"tensor of the shape {tuple(self.shape)}"
            )
        if self.spec is None:
            return cast(Tensor, full_tensor(grad))
        local: Tensor = to_local(grad, self.spec.axes, self.spec.placement)
        return local * call.group.size


def apply(
    call: SplitCall,
    identity: Callable[..., Any],
    tensors: Sequence[Tensor],
    run_hook: Callable[..., Gradients | None] | None = None,
) -> tuple[Tensor, ...]:
    """Returns `identity(*tensors)`, on whose node PyTorch is about to register a hook.

    `run_hook` takes the place of `run`.
    """
    checkpoints.agree_on_layouts(_outside_call(tensors))
    # A tensor without a gradient goes around the function, so a deferred mask stays deferred.
    passed = [_with_values(x) if x.requires_grad else _scalar_like(x) for x in tensors]
    inputs, specs = checkpoints.unwrap(passed)
    plain_outputs = identity(*inputs)
    operands = [
        _Operand(spec if is_split(y) else None, x.shape, x.requires_grad)
        for x, y, spec in zip(tensors, passed, specs, strict=True)
    ]
    node = next(y.grad_fn for y in plain_outputs if y.grad_fn)
    run_with_operands = functools.partial(run_hook or run, call, operands)
    node.register_hook = functools.partial(_register, weakref.ref(node), run_with_operands)

    outputs = checkpoints.rewrap(plain_outputs, specs)
    reads.share(_outside_call(outputs))
    return tuple(y if x.requires_grad else x for x, y in zip(tensors, outputs, strict=True))


def _outside_call(tensors: Sequence[Tensor]) -> list[Sharded]:
    """Returns the split tensors that this rank may be alone to pass to a module with hooks."""
    return [x for x in tensors if is_split(x) and x.call.ranks_may_differ]


def _with_values(x: Tensor) -> Tensor:
    return current(x) if type(x) is Sharded else x


def _scalar_like(x: Tensor) -> Tensor:
    """Keeps the position of `x` among the gradients that the hook gets. Nothing reads its value."""
    return torch.empty((), dtype=x.dtype, device=x.device)


def _register(reference: weakref.ref[Any], run_hook: Callable[..., Any], hook: NodeHook) -> object:
    """Stands in for the node's own `register_hook`."""
    node: Any = reference()
    del node.register_hook
    return node.register_hook(functools.partial(run_hook, hook))


@compat.uncompiled
def run(
    call: SplitCall,
    operands: list[_Operand],
    hook: NodeHook,
    local: Gradients,
    incoming: Gradients,
    call_hook: Callable[..., Gradients] | None = None,
) -> Gradients | None:
    """Calls `hook`. `incoming` equals `local`, but has None where autograd has filled in zeros."""
    call.enter_backward()
    with trusted(), operand_log.in_backward_of(call):
        with agreed():
            grads = tuple(
                None if grad is None else operand.read(call, grad)
                for operand, grad in zip(operands, local, strict=True)
            )
        given = tuple(None if x is None else y for x, y in zip(incoming, grads, strict=True))
        versions = list(map(version_of, grads))
        results = (call_hook or _call_hook)(call, hook, grads, given)

        changed = list(local)
        for i, (operand, result) in enumerate(zip(operands, results, strict=True)):
            if result is not grads[i] or version_of(result) != versions[i]:
                operand_log.note_changed_gradient()
                changed[i] = operand.write(call, result)
    return tuple(changed)


def _call_hook(call: SplitCall, hook: NodeHook, grads: Gradients, given: Gradients) -> Gradients:
    """Other ranks may lack the script's hook, and then serve what it reads."""
    with contextlib.closing(ScriptHook(call, _tensors(grads), is_common=False)) as script_hook:
        returned = hook(grads, given)
        results = tuple(
            grad if result is as_given else result
            for grad, as_given, result in zip(grads, given, returned or grads, strict=True)
        )
        operand_log.add_changes_of_hook(call, script_hook.end(_tensors(results)))
    return results


def _tensors(grads: Gradients) -> list[Tensor]:
    return [grad for grad in grads if grad is not None]
