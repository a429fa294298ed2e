"""Enters a split call, and lets plain tensors join it.

Only operators on a `Sharded` reach the dispatcher. But a model may begin with token ids, or make
its activations itself:

    x = self.embedding(ids)  # `ids` is plain, so no rule would see this

While a call runs, a hook on all modules therefore wraps the input of each layer that has a weight
matrix. The wrapper is still whole; the layer's rule decides whether to split it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync.torch import _compat
from seqsync.torch._sharded import foreign
from seqsync.torch._sharded.call import Scope, SplitCall, is_bypassed, running
from seqsync.torch._sharded.tensor import (
    from_local,
)

_WEIGHTED = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d


@contextlib.contextmanager
def entered(call: SplitCall | None, scope: Scope | None = None) -> Iterator[None]:
    """Makes `call` the running one. None suspends the running call."""
    outer_call = running.call
    outer_scope = running.scope
    with scope.patches() if scope and scope is not outer_scope else contextlib.nullcontext():
        _set_running(call, scope)
        try:
            yield
        finally:
            _set_running(outer_call, outer_scope)


def _set_running(call: SplitCall | None, scope: Scope | None) -> None:
    if call and not running.call:
        running.hook = _patches.global_module_hook("forward_pre", _wrap_input)
    elif running.call and not call:
        running.hook.remove()
    running.call = call
    running.scope = scope


def wrap_whole(call: SplitCall, x: Any) -> Any:
    """Wraps a plain, dense tensor, so that operators may split it. Other values pass through."""
    is_dense = type(x) in _compat.PLAIN and x.layout == torch.strided and not x.is_nested
    return from_local(call, foreign.guard(call, x)) if is_dense else x


@_compat.uncompiled
def _wrap_input(module: nn.Module, args: tuple[object, ...]) -> Any:
    """A forward pre-hook that wraps the first argument of a layer that is worth splitting."""
    call = running.call
    if not call or not args:
        return None
    x = args[0]
    if type(x) is not Tensor or x.ndim == 0 or is_bypassed():
        return None
    if not _has_weight_matrix(module):
        return None
    if x.is_floating_point() or isinstance(module, nn.Embedding):
        return wrap_whole(call, x), *args[1:]
    return None


def _has_weight_matrix(module: nn.Module) -> bool:
    if isinstance(module, _WEIGHTED):
        return True
    return any(parameter.ndim > 1 for parameter in module.parameters(recurse=False))
