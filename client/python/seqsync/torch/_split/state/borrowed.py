"""Lends a large tensor that an earlier call has left in the model, but only if a pass reads it.

self.attention_map = weights        # the next call usually overwrites it unread
x = torch.cat([self.memory, x], 1)  # here all ranks read it, and the owner sends it
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split.outputs.aliases import fill, share_memory
from seqsync.torch._split.outputs.lazy import HOST, LazyTensor, Source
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


class BorrowedTensors:
    """Follows the stand-ins among the `tensors` of a pass, since the model may write to them."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._tensors = {i: x for i, x in enumerate(tensors) if isinstance(x, LazyTensor)}
        self._before = {i: (x.detach(), x.grad_fn) for i, x in self._tensors.items()}

    def __bool__(self) -> bool:
        return bool(self._tensors)

    def receive_all(self) -> None:
        """Brings their values to each rank's host, after which it may read alone. Collective."""
        for x in self._tensors.values():
            x.snapshot().read(HOST)

    def passed_on(self, results: Sequence[Tensor]) -> dict[int, int]:
        """Returns the position of each stand-in among `results`, and that of its original."""
        positions = {id(x): i for i, x in self._tensors.items()}
        return {i: positions[id(x)] for i, x in enumerate(results) if id(x) in positions}

    def changes(self) -> list[LateWrite]:
        """Returns those that have got memory. No counter would show a write through `.data`."""
        found = []
        used = [i for i, x in self._tensors.items() if _is_used(x)]
        for i, x in self._tensors.items():
            alias, node = self._before[i]
            assert isinstance(alias, LazyTensor)
            if x.grad_fn is not node:
                raise UnsupportedError(
                    "the model has changed a large result of an earlier call in place, with a "
                    "gradient; assign a new tensor instead"
                )
            if isinstance(alias.memory.values, Tensor):
                found.append(LateWrite(i, alias.data, is_in_place=True, used=used))
            if x.memory is not alias.memory:
                found.append(LateWrite(i, x.data, is_in_place=False))
        return found


def _is_used(x: LazyTensor) -> bool:
    values = x.memory.values
    return isinstance(values, Tensor) or (isinstance(values, _Borrowed) and values.has_arrived)


class LateWrite(NamedTuple):
    """Holds the values that a pass has left in one stand-in."""

    position: int
    values: Tensor
    is_in_place: bool  # or else it has assigned to `.data`
    used: Sequence[int] = ()  # the stand-ins that the pass has read, each with memory of its own

    def apply(self, originals: Sequence[Tensor]) -> None:
        x = originals[self.position]
        if not self.is_in_place:
            x.data = self.values
            return
        others = (originals[i] for i in self.used if i != self.position)
        if any(share_memory(x, y) for y in others) and not x.equal(self.values):
            raise UnsupportedError(
                "the model has changed a large result of an earlier call in place, and has also "
                "used another that shares its memory; assign a new tensor instead"
            )
        fill(x.data, self.values)


class _Borrowed(Source):
    is_borrowed = True

    def __init__(
        self, turn: LateTransfers, original: Source | None, geometry: Tensor, device: torch.device
    ) -> None:
        self._turn = turn
        self.original = original
        self._geometry = geometry
        self._device = device
        self._values: Tensor | None = None

    @property
    def has_arrived(self) -> bool:
        return self._values is not None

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
