"""Follows a call into modules, custom autograd functions and checkpoints."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._sharded import foreign
from seqsync.torch._sharded.call import Scope, SplitCall, is_bypassed, running
from seqsync.torch._sharded.tensor import (
    from_local,
)

_WEIGHTED = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d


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
