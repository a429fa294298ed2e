"""Takes the tensors out of any Python value, to replace them or to send them to other ranks.

Unlike `structure.map_tensors`, this copies all of the value, as pickle does:

    packed = pack(output)
    copy = packed.unpack([x.float() for x in packed.tensors])
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core import containers
from seqsync.torch._internals import compat
from seqsync.torch._transport.group import Group


class SentLate(Tensor):
    """Marks a tensor without memory of its own, whose values `broadcast` need not send at once."""


# It gets such a tensor (None on the receivers), a meta tensor like it, and its device.
StandIn = Callable[[Tensor | None, Tensor, torch.device], Tensor]


class Packed(NamedTuple):
    """Holds a value as a pickle that refers to its tensors by their position."""

    data: bytes
    tensors: list[Tensor]
    references: list[object]  # devices; within one process also classes, functions and modules

    def unpack(self, tensors: Sequence[Tensor] | None = None) -> Any:
        """Returns a copy of the value, with `tensors` in place of its own if they are given."""
        tensors = self.tensors if tensors is None else tensors
        return _Unpickler(self.data, tensors, self.references).load()


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, to_send: bool, keeps: Callable[[Any], bool]) -> None:
        super().__init__(file)
        self._keeps = keeps
        self._to_send = to_send
        self._positions: dict[int, tuple[bool, int]] = {}  # by id
        self.tensors: list[Tensor] = []
        self.references: list[object] = []

    def persistent_id(self, value: object) -> tuple[bool, int] | None:
        is_tensor = isinstance(value, Tensor)
        if self._to_send and not isinstance(value, SentLate):
            if isinstance(value, nn.Module | torch.Generator) or is_tensor and not is_dense(value):
                raise TypeError(f"a {type(value).__name__} belongs to one rank")
        is_reference = isinstance(value, torch.device) or (not self._to_send and self._keeps(value))
        if not (is_tensor or is_reference):
            return None
        if id(value) not in self._positions:
            table: list[Any] = self.tensors if is_tensor else self.references
            self._positions[id(value)] = is_tensor, len(table)
            table.append(value)
        return self._positions[id(value)]

    def reducer_override(self, value: object) -> Any:
        if containers.is_model_output(value):
            return containers.output_from, containers.parts_of_output(value)
        return NotImplemented


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, tensors: Sequence[Tensor], references: list[object]) -> None:
        super().__init__(io.BytesIO(data))
        self._tensors = tensors
        self._references = references

    def persistent_load(self, position: tuple[bool, int]) -> object:
        is_tensor, index = position
        return self._tensors[index] if is_tensor else self._references[index]


def is_dense(x: Any) -> bool:
    """Returns whether `x` is an ordinary tensor, whose elements a transport can move."""
    if type(x) not in compat.PLAIN or x.layout != torch.strided:
        return False
    return not (x.is_nested or x.is_meta or x.is_quantized)


def pack(
    value: object, what: str, to_send: bool = False, keeps: Callable[[Any], bool] = callable
) -> Packed:
    """Packs `value`, or raises an `UnsupportedError` that calls it `what`.

    Without `to_send`, the objects that `keeps` selects are referred to and not copied.
    """
    file = io.BytesIO()
    pickler = _Pickler(file, to_send, keeps)
    try:
        pickler.dump(value)
    except Exception as error:  # a class may raise anything to refuse pickling
        raise UnsupportedError(f"{what} cannot be copied between ranks ({error})") from error
    return Packed(file.getvalue(), pickler.tensors, pickler.references)


def can_send(value: object) -> bool:
    """Returns whether another rank could get a copy of `value`."""
    try:
        pack(value, "a value", to_send=True).unpack()
    except Exception:  # its class may raise anything
        return False
    return True


class _Header(NamedTuple):
    """Describes a tensor without its elements, so that a receiver can allocate it."""

    shape: torch.Size
    strides: tuple[int, ...]  # they decide which element gets which random number
    dtype: torch.dtype
    device: torch.device
    requires_grad: bool
    is_late: bool

    @classmethod
    def of(cls, x: Tensor) -> _Header:
        dense = x if x.is_contiguous() else torch.empty_like(x, device="meta")
        is_late = isinstance(x, SentLate)
        return cls(x.shape, dense.stride(), x.dtype, x.device, x.requires_grad, is_late)

    def empty(self, device: torch.device | str | None) -> Tensor:
        return torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=device)


def broadcast(
    group: Group,
    source: int,
    packed: Packed | None,
    device: torch.device,
    stand_in: StandIn | None = None,
) -> Packed:
    """Returns a copy of what the rank `source` passes. The others pass None. Collective.

    Its tensors are new leaves. This rank's `device` takes the place of the source's accelerator,
    and None that of any other reference. `stand_in` replaces each `SentLate`.
    """

    def local(remote: torch.device | None) -> torch.device | None:
        return device if remote and remote.type == device.type else remote

    message = None
    if packed:
        devices = [x if isinstance(x, torch.device) else None for x in packed.references]
        message = packed.data, list(map(_Header.of, packed.tensors)), devices
    data, headers, devices = group.objects(message)[source]
    tensors = []
    for i, header in enumerate(headers):
        original = packed.tensors[i].detach() if packed else None
        place = local(header.device) or device
        if stand_in and header.is_late:
            x = stand_in(original, header.empty("meta"), place)
        elif (x := header.empty(place)).numel():
            if original is not None:
                x.copy_(original)
            group.transport.broadcast(x, source)
        tensors.append(x.requires_grad_(header.requires_grad))
    return Packed(data, tensors, list(map(local, devices)))
