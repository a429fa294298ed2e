"""The index tables that a model keeps from one step to the next."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from seqsync.torch._internals.compat import unrecorded

BYTES_MAX = 64 << 20
_OBJECT_BYTES = 2048  # an estimate of the Python objects around a table


class Meter:
    """Adds up the sizes of tables. Many are built on first use, after their owner was cached."""

    def __init__(self) -> None:
        self.nbytes = 0

    def add(self, nbytes: int = 0) -> None:
        self.nbytes += nbytes + _OBJECT_BYTES

    @unrecorded
    @torch.inference_mode(False)
    def tensor(self, table: NDArray[Any]) -> Tensor:
        """Counts `table`, and returns it as a tensor that is usable in any grad mode."""
        self.add(table.nbytes)
        tensor = torch.from_numpy(table)
        return tensor if table.size else tensor.new_empty(table.shape)  # NumPy's strides are 0


class Tables:
    """Entries refer to each other, so a full cache is dropped as a whole."""

    def __init__(self, owner: Hashable = None) -> None:
        self.owner = owner  # what the entries depend on, besides their keys
        self.meter = Meter()
        self.entries: dict[Hashable, Any] = {}

    @property
    def is_full(self) -> bool:
        return self.meter.nbytes > BYTES_MAX
