"""Gives each rank some rows of a grid of indices, and so of the mask that follows from it.

A video VAE such as HunyuanVideo's builds its dense mask from `torch.meshgrid`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.tensor import from_local, to_local


def split(grids: Any, rows: Callable[[Tensor], Tensor]) -> Any:
    """Returns the result of `meshgrid`, with `rows` applied if it has two grids of indices."""
    if torch.compiler.is_dynamo_compiling() or running.call is None or is_bypassed():
        return grids
    if len(grids) != 2 or any(type(x) is not Tensor or x.is_floating_point() for x in grids):
        return grids
    return tuple(map(rows, grids))


def rows_of(x: Tensor) -> Tensor:
    call = running.call
    assert call
    rows = call.blocks(len(x))
    return from_local(call, to_local(x, (0,), rows), (0,), rows)
