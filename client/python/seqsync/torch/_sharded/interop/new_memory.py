"""Gives the tensors that a model makes with `torch.empty` equal values on all ranks.

    padded = torch.cat([x, torch.empty(...)])   # the model never reads the padding

operand_check.py cannot know which elements an operator reads, and would take such leftovers for a
value that differs between the ranks.

This needs a function mode. A patch of `torch.empty` would miss its aliases, and would stay in the
tables that Dynamo and `torch.device` build at their first use. The mode slows every operator down,
so a turn has it only if the model's code names such a function, or may have called one before.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from seqsync import _patches
from seqsync.torch._core.options import CallOptions
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.interop import unpatched

_ALLOCATORS = {
    *(torch.empty, torch.empty_like, torch.empty_strided),
    *(Tensor.new_empty, Tensor.new_empty_strided),
}
NAMES = frozenset(function.__name__ for function in _ALLOCATORS)
_may_be_patch = functools.lru_cache(4096)(unpatched.may_be_patch)


def zeroed(runtime: Runtime, options: CallOptions) -> contextlib.AbstractContextManager[object]:
    """Returns a block in which the model's new tensors are zero.

    It leaves compiled models alone. Dynamo guards the active modes, so a checkpoint would recompute
    with another graph. The tensors that a graph makes are not logged anyway.
    """
    if not options.may_allocate or runtime.tile_tokens or compat.uses_compile():
        return contextlib.nullcontext()
    return _ZeroedMemory()


def paused() -> contextlib.AbstractContextManager[object]:
    """Returns a block without the mode, for seqsync's own work or known code on plain shards."""
    is_innermost = _ZeroedMemory in map(type, compat.function_modes()[-1:])
    return compat.without_innermost_mode() if is_innermost else contextlib.nullcontext()


class _ZeroedMemory(TorchFunctionMode):
    def __torch_function__(
        self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = compat.all_options(func, kwargs)
        # The model may have begun to compile inside this call.
        if torch.compiler.is_dynamo_compiling():
            return func(*args, **kwargs)
        replaced = unpatched.replaced_by(func) if _may_be_patch(func) else None
        if replaced:  # The script's wrapper is running already.
            with _patches.original_function(*replaced):
                return replaced.original(*args, **kwargs)
        result = func(*args, **kwargs)
        if type(result) is not Tensor:
            return result
        if func in _ALLOCATORS and "out" not in kwargs and operand_log.is_called_by_model():
            _fill_with_zeros(result)
            operand_log.note_new_memory()
        return result


@compat.unrecorded
def _fill_with_zeros(x: Tensor) -> None:
    if x.layout == torch.strided and not (x.is_nested or x.is_meta):
        memory = torch.empty(0, dtype=torch.uint8, device=x.device)
        memory.set_(x.untyped_storage()).zero_()  # some dtypes have no `zero_`
