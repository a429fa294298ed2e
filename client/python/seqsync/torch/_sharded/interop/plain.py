"""Watches the methods of plain tensors that would go wrong unseen in a split call.

    plain.data = sharded              # would leave `plain` without memory
    (weight * 2).register_hook(hook)  # would see the gradient of this rank's tokens only

Plain tensors consult no `__torch_function__`, so these methods are replaced while a call runs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync import _patches
from seqsync._patching import TemporaryPatch
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.interop import inner_backward
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._sharded.tensor import (
    Uncomputed,
    full_tensor,
    is_split,
    version_of,
)
from seqsync.torch._transport import group

Hook = Callable[[Tensor], Tensor | None]


# Dynamo would compile these two into a use of `x.data`, which calls them again.
@compat.never_begins_graph
def data(x: Tensor) -> Tensor:
    if not torch.compiler.is_dynamo_compiling() and running.call:
        running.call.readings.forget_copy(x)
    result: Tensor = _DATA.__get__(x)
    return result


@compat.never_begins_graph
def _set_data(x: Tensor, value: Tensor) -> None:
    if is_split(value):  # the gathered tensor is cached, so `x` must not share its memory
        _DATA.__set__(x, full_tensor(value).detach().clone())
    elif isinstance(value, Uncomputed) and not isinstance(x, Uncomputed):
        _DATA.__set__(x, value.computed())
    else:
        _DATA.__set__(x, full_tensor(value))


def watching_plain_tensors() -> TemporaryPatch:
    return _patches.tensor_methods(_WATCHED_DATA, register_hook, retain_grad, inner_backward.run)


@compat.uncompiled
def register_hook(x: Tensor, hook: Hook) -> object:
    log = operand_log.active.log
    if log and not (_is_own(hook) or compat.is_fsdp_hook_on_output(hook)):
        log.has_tensor_hooks = True
        if running.call and type(x) is Tensor and x.grad_fn and operand_log.current():
            hook = _logged(running.call, hook)
    foreign.before_hook(x)
    return group.register_hook(x, hook)


def _logged(call: SplitCall, hook: Hook) -> Hook:
    """Lets the ranks compare a gradient that `hook` changes. Its operators get no entries."""

    @functools.wraps(hook)
    def run(grad: Tensor) -> Tensor | None:
        version = version_of(grad)
        returned = hook(grad)
        result = grad if returned is None else returned
        if result is not grad or version_of(grad) != version:
            operand_log.note_changed_gradient()
            operand_log.add_gradients(call, "a gradient's hook", [result])
        return returned

    return run


def _is_own(hook: object) -> bool:
    """A function mode leads seqsync's hooks to the patch too, although they use the original."""
    return str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith("seqsync.torch._")


@compat.uncompiled
def retain_grad(x: Tensor) -> None:
    foreign.before_hook(x)
    _RETAIN_GRAD(x)


_RETAIN_GRAD = Tensor.retain_grad
_DATA: Any = Tensor.data
_WATCHED_DATA = property(data, _set_data)
