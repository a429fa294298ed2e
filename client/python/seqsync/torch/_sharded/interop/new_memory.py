"""Gives the tensors that a model makes with `torch.empty` equal values on all ranks.

    padded = torch.cat([x, torch.empty(...)])   # the model never reads the padding

operand_check.py cannot know which elements an operator reads, and would take such leftovers for a
value that differs between the ranks.
"""

from __future__ import annotations

import contextlib
from typing import Any

import torch
from torch import Tensor

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.operators import Function


def zeroed(has_tiles: bool) -> contextlib.AbstractContextManager[object]:
    """Returns a block in which the model's new tensors are zero.

    It leaves compiled models alone. Dynamo guards these functions, so a checkpoint would recompute
    with another graph. The tensors that a graph makes are not logged anyway.
    """
    if has_tiles or compat.uses_compile():
        return contextlib.nullcontext()
    return _patches.allocators.wrapped(_allocate)


@compat.never_begins_graph
def _allocate(original: Function, /, *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    # The model may have begun to compile inside this call.
    if type(result) is not Tensor or torch.compiler.is_dynamo_compiling():
        return result
    if "out" not in kwargs and operand_log.is_called_by_model():
        _fill_with_zeros(result)
    return result


@compat.unrecorded
def _fill_with_zeros(x: Tensor) -> None:
    if x.layout == torch.strided and not (x.is_nested or x.is_meta):
        memory = torch.empty(0, dtype=torch.uint8, device=x.device)
        memory.set_(x.untyped_storage()).zero_()  # some dtypes have no `zero_`
