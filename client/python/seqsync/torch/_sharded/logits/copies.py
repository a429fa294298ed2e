"""Gives all uses of a head in one call the same copy of its weights.

    logits = [head(rows) for rows in hidden.chunk(8, dim=1)]

Deferred logits need a copy, and one for each chunk would outweigh the logits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable

import torch
from torch import Tensor, nn
from torch.utils.weak import TensorWeakRef

from seqsync.torch._internals import compat

_NUMBER = "_seqsync_weight"


class WeightCopies:
    """Remembers the heads that one call has used. It keeps no tensor alive."""

    def __init__(self) -> None:
        self._rows: Counter[Hashable] = Counter()
        self._copies: dict[Hashable, TensorWeakRef] = {}

    def add_rows(self, weight: Tensor, rows: int) -> int:
        """Returns all rows that `weight` has had so far, or 0 if its uses cannot share a copy."""
        key = _key_of(weight)
        if key is None:
            return 0
        self._rows[key] += rows
        return self._rows[key]

    def copy(self, weight: Tensor, dtype: torch.dtype) -> Tensor:
        """Returns `weight` in `dtype`, in memory to which nothing writes."""
        if _key_of(weight) is None:
            return weight.to(dtype, copy=True)
        needs_gradient = weight.requires_grad and torch.is_grad_enabled()
        key = _key_of(weight), dtype, needs_gradient, torch.is_inference_mode_enabled()
        copy: Tensor | None = self._copies[key]() if key in self._copies else None
        # No counter shows a write through `.data`, as when an adapter is merged.
        if copy is None or not torch.equal(copy, weight.detach().to(dtype)):
            copy = weight.to(dtype, copy=True)
            self._copies[key] = TensorWeakRef(copy)
        return copy


def mark_weight(x: Tensor, number: int) -> Tensor:
    """Under `single`, each use of a frozen weight is a new tensor. It has the weight's `number`."""
    vars(x)[_NUMBER] = number
    return x


def _key_of(weight: Tensor) -> Hashable | None:
    """Identifies a parameter, or a view of one as FSDP1 makes it. A computed weight has no key."""
    base = weight if isinstance(weight, nn.Parameter) else compat.base_of(weight)
    if not isinstance(base, nn.Parameter):
        return vars(weight).get(_NUMBER)
    return id(base), weight.shape, weight.stride(), weight.storage_offset()
