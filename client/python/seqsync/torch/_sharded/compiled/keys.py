"""Describes the operands of a stretch. A rehearsal can learn nothing else about them.

A description has two parts. A stretch fits only operands of equal `kinds`, such as types and split
axes. Their `numbers`, which are sizes and strides, need only satisfy its conditions.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.compiled.stretch import Unwrapped
from seqsync.torch._sharded.placement import Placement
from seqsync.torch._sharded.tensor import Sharded, why_never_compiled

CONSTANTS = bool, float, complex, str, torch.dtype, torch.device, torch.layout, type(None)


class OperandKinds:
    def __init__(self, call: SplitCall, values: Iterable[object] = ()) -> None:
        self._call = call
        self._placements: dict[Placement, Hashable] = {}
        self.numbers: list[int] = []
        self.kinds = tuple(map(self._describe, values))

    def _describe(self, x: object) -> object:
        if isinstance(x, Tensor):
            return self._describe_tensor(x)
        if type(x) is int:
            self.numbers.append(abs(x))
            return int, x < 0
        if isinstance(x, tuple | list):
            return type(x), *map(self._describe, x)
        if isinstance(x, CONSTANTS):
            return type(x), x
        return type(x)

    def _describe_tensor(self, x: Tensor) -> Hashable:
        if why_opaque(self._call, x):
            return None
        self.numbers += x.shape
        if type(x) is not Sharded:
            self.numbers += x.stride()
            return x.ndim, x.dtype, x.requires_grad
        self.numbers += x.strides or ()
        placement = x.placement and self._describe_placement(x.placement)
        is_context = not placement and self._call.is_short_context(x)
        layout = x.strides is None, x.axes, placement, is_context
        return x.ndim, x.dtype, x.local.requires_grad, *layout

    def _describe_placement(self, placement: Placement) -> Hashable:
        """Its number tells which operands are split alike."""
        if placement not in self._placements:
            self._placements[placement] = (
                len(self._placements),
                placement.basis,
                placement.balanced,
                placement.skips_padding,
                is_blocks(self._call, placement),
            )
        return self._placements[placement]


def signature(call: SplitCall, values: Iterable[Any]) -> list[object]:
    """Within one call, values of equal signatures have equal descriptions.

    It is much cheaper than a description, since it holds the placements themselves.
    """
    found: list[object] = []
    for x in values:
        if type(x) is Unwrapped:
            local = x.local
            memory = local.shape, local.stride(), local.dtype, local.requires_grad
            found.append((x.output, x.placement, memory))
        elif not isinstance(x, Tensor):
            if isinstance(x, (tuple, list)):
                found.append((type(x), signature(call, x)))
            else:
                found.append((type(x), x if isinstance(x, (int, *CONSTANTS)) else None))
        elif why_opaque(call, x):
            found.append(None)
        elif type(x) is Sharded:
            found.append((x.shape, x.strides, x.dtype, x.local.requires_grad, x.axes, x.placement))
        else:
            found.append((x.shape, x.stride(), x.dtype, x.requires_grad))
    return found


def describe_state(call: SplitCall) -> Hashable:
    """Returns what rules can read besides their operands. Dynamo guards PyTorch's own state."""
    of_ranks = call.group.size, call.unlike_gpus
    return of_ranks, call.vocabulary, running.scope is None, call.is_skipping


def is_blocks(call: SplitCall, placement: Placement) -> bool:
    may_be = not placement.planned and len(placement.shape) == 1
    return may_be and placement == call.blocks(placement.total)


def why_opaque(call: SplitCall, x: Tensor) -> str | None:
    """Returns why no stretch of `call` can use `x`, if so. It brings a stale view up to date."""
    if type(x) is not Sharded:
        is_plain = type(x) in (Tensor, nn.Parameter) and x.layout == torch.strided
        return (
            None if is_plain and not x.is_nested else "reads a tensor subclass or a sparse tensor"
        )
    if reason := why_never_compiled(x):
        return reason
    if x.placement and x.placement.skips_padding:
        is_skipping = x.call is call and running.scope and running.scope.skips_padding
        return None if is_skipping else "reads skipped padding"
    return None
