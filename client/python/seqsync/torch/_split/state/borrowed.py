"""Lends a large tensor that an earlier call has left in the model, but only if a pass reads it.

self.attention_map = weights        # the next call usually overwrites it unread
x = torch.cat([self.memory, x], 1)  # here all ranks read it, and the owner sends it
"""

from __future__ import annotations

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split.outputs.lazy import LazyTensor, Source
from seqsync.torch._transport.group import Group


class LateTransfers:
    """Makes the stand-ins that the passes of one turn get for the lazy tensors of its `owner`."""

    def __init__(self, group: Group, owner: int) -> None:
        self.group = group
        self.owner = owner
        self.are_possible = False  # all ranks are in a pass of that turn

    def stand_in(self, original: Tensor | None, geometry: Tensor, device: torch.device) -> Tensor:
        source = original.snapshot() if isinstance(original, LazyTensor) else None
        if isinstance(source, _Borrowed):  # an earlier call has passed its stand-in on
            source = source.original
        return LazyTensor.of(_Borrowed(self, source, geometry, device), geometry, device)


class _Borrowed(Source):
    def __init__(
        self, turn: LateTransfers, original: Source | None, geometry: Tensor, device: torch.device
    ) -> None:
        self._turn = turn
        self.original = original
        self._geometry = geometry
        self._device = device
        self._values: Tensor | None = None

    def read(self, device: torch.device) -> Tensor:
        if self._values is None and self._turn.are_possible and running.turn:
            self._values = self._receive().to(device)
        if self._values is not None:
            return self._values.to(device)
        if self.original is None:
            raise _lone_read()
        return self.original.read(device)

    def _receive(self) -> Tensor:
        if running.script_hook and not running.script_hook.is_common:
            raise _lone_read()
        if self.original is None:
            x = torch.empty_like(self._geometry, device=self._device)
        else:
            x = self.original.read(self._device)
        self._turn.group.transport.broadcast(x.as_strided([x.numel()], [1]), self._turn.owner)
        return x


def _lone_read() -> UnsupportedError:
    return UnsupportedError(
        f"during a turn, {source_line()} reads on only some ranks a large tensor that an earlier "
        "call has left in the model; read it on all ranks, or between the calls"
    )
