"""Enters a split call, and lets plain tensors join it.

Only operators on a `Sharded` reach the dispatcher. But a model may begin with token ids, or make
its activations itself:

    x = self.embedding(ids)  # `ids` is plain, so no rule would see this

While a call runs, a hook on all modules therefore wraps the input of each layer that has a weight
matrix. The wrapper is still whole; the layer's rule decides whether to split it.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync import _patches
from seqsync.torch._core.averaging import owners
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import Scope, SplitCall, is_bypassed, running
from seqsync.torch._sharded.interop import traced
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._sharded.tensor import Uncomputed, from_local

_WEIGHTED = nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d

_threads: set[int] = set()  # that are in a call; they share the hook
_lock = threading.Lock()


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
    changed = call or running.call
    if (call is None) != (running.call is None) and changed and not changed.is_ordered:
        with _lock:
            if call is None:
                _threads.discard(threading.get_ident())
            else:
                _threads.add(threading.get_ident())
            _patches.input_hook(_wrap_input if _threads else None)
    running.call = call
    running.scope = scope


def wrap_whole(call: SplitCall, x: Any) -> Any:
    """Wraps a plain, dense tensor, so that operators may split it. Other values pass through."""
    is_dense = type(x) in compat.PLAIN and x.layout == torch.strided and not x.is_nested
    return from_local(call, foreign.guard(call, x)) if is_dense else x


@compat.never_begins_graph
def _wrap_input(module: nn.Module, args: tuple[Any, ...]) -> Any:
    """A forward pre-hook that wraps the first argument of a layer that is worth splitting."""
    if not torch.compiler.is_dynamo_compiling():
        if args and isinstance(args[0], Uncomputed):
            return _wrap_lazy_input(module, args)
        if not args or type(args[0]) is not Tensor:
            return None
    elif traced.is_enabled:
        # Here a sharded tensor looks plain too, so the node decides when the graph runs.
        if running.call is None or not _is_worth_splitting(module, args):
            return None
        return _join_call(args[0]), *args[1:]
    return _wrap_plain_input(module, args)


@compat.uncompiled
def _wrap_plain_input(module: nn.Module, args: tuple[Any, ...]) -> Any:
    if not _is_worth_splitting(module, args):
        return None
    return _join_call(args[0]), *args[1:]


@compat.uncompiled
def _wrap_lazy_input(module: nn.Module, args: tuple[Any, ...]) -> Any:
    """A checkpoint may recompute with a lazy tensor in place of a plain one, and must split it."""
    if running.call is None or not isinstance(module, _WEIGHTED):
        return None
    return _wrap_plain_input(module, (args[0].computed(), *args[1:]))


@traced.node(example=lambda x: x)
def _join_call(x: Tensor) -> Any:
    call = running.call
    if call is None or is_bypassed():
        return x
    if log := operand_log.current():
        log.add("the input of a layer", [x])
    return wrap_whole(call, x)


def _is_worth_splitting(module: nn.Module, args: tuple[Any, ...]) -> bool:
    if not args or type(args[0]) is not Tensor or args[0].ndim == 0:
        return False
    if not args[0].is_floating_point() and not isinstance(module, nn.Embedding):
        return False
    if isinstance(module, _WEIGHTED):
        return True
    parameters = compat.parameters_of(module).values()
    return any(p is not None and len(owners.full_shape(p)) > 1 for p in parameters)
