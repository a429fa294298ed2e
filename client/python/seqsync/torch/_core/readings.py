"""Lets the host learn values from a GPU without waiting for it again and again.

A read waits until the GPU has finished all its work. The GPU then idles while Python catches up.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._transport import hashes
from seqsync.torch._transport.memory import Download, upload

T = TypeVar("T")

_LOSSES_MAX = 16  # on their way to the host


@dataclass
class _Kind:
    """What a call has read from tensors of one purpose, shape and type."""

    results: dict[int, Any] = field(default_factory=dict)  # by checksum
    # The checksum of each state of a storage, for as long as that lives.
    checksums: weakref.WeakKeyDictionary[torch.UntypedStorage, dict[Hashable, int]] = field(
        default_factory=weakref.WeakKeyDictionary
    )


class _Copy(NamedTuple):
    values: Tensor  # on the host, laid out as in the storage on the GPU
    writes: int  # that PyTorch had counted


class Readings:
    """What one model call knows of tensors on a GPU, such as the mask that all its layers get.

        keys = readings.read("mask", [mask], recognize)  # waits only in the first layer
        readings.verify()                                # waits once, at the end of the pass

    PyTorch counts the writes to a tensor, but not those through `.data` or by an extension. So the
    GPU checks each assumption, and `verify` raises before the script gets a wrong result.
    """

    def __init__(self) -> None:
        self._kinds: dict[Hashable, _Kind | None] = {}
        self._faults: dict[str, Tensor] = {}  # a flag on the GPU for each message
        self._early_faults: list[tuple[Download, str]] = []  # likewise, on their way to the host
        self._copies: weakref.WeakKeyDictionary[torch.UntypedStorage, _Copy]
        self._copies = weakref.WeakKeyDictionary()
        # The forward pass itself may run within a backward pass, by a checkpoint around the model.
        self._has_ended_forward = False

    @compat.unrecorded
    def read(
        self, name: str, tensors: Sequence[Tensor], compute: Callable[[], T | None]
    ) -> T | None:
        """Returns `compute()`, which must depend only on `tensors`. `name` is for messages.

        None must be right for any values. If it is the first result, it stands for all tensors of
        these shapes, as for a bias that each layer builds anew.
        """
        if not all(x.is_cuda for x in tensors):
            return compute()
        key = name, *((x.shape, x.dtype) for x in tensors)
        is_first = key not in self._kinds
        if is_first:
            first = compute()
            self._kinds[key] = None if first is None else _Kind()
        kind = self._kinds[key]
        if kind is None:
            return None
        checksum = self._checksum(name, kind, tensors)
        if checksum not in kind.results:
            kind.results[checksum] = first if is_first else compute()
        result: T | None = kind.results[checksum]
        return result

    def _checksum(self, name: str, kind: _Kind, tensors: Sequence[Tensor]) -> int:
        """Returns the checksum of `tensors`. It waits for the GPU only if they are new."""
        actual = hashes.on_gpu((x.detach() for x in tensors), tensors[0].device)
        if any(x.is_inference() for x in tensors):  # nothing counts their writes
            return int(actual)

        known = kind.checksums.setdefault(tensors[0].untyped_storage(), {})
        state = tuple(map(_state_of, tensors))
        expected = known.get(state)
        is_recomputation = self._has_ended_forward and compat.in_backward()
        if expected is None and is_recomputation and len(kind.results) == 1:
            # A checkpoint has built the tensors again, and the forward pass had only one value.
            (expected,) = kind.results
        if expected is None:
            known[state] = int(actual)
            return known[state]
        self.refuse_if(
            actual != expected,
            f"the {name} has changed between two uses in one step, through .data, an extension or "
            "a checkpoint's recomputation, and on GPUs seqsync reads it only once; pass a new "
            "tensor or write to the tensor itself, and keep it unchanged for the backward pass",
        )
        return expected

    def note_copy(self, x: Tensor, values: Tensor) -> None:
        """Notes that the host has the `values` of `x`. That also serves the views of `x`."""
        fills_storage = x.is_contiguous() and x.nbytes == x.untyped_storage().nbytes()
        if x.is_cuda and fills_storage and not x.is_inference():  # whose writes nothing counts
            self._copies[x.untyped_storage()] = _Copy(values.contiguous(), compat.write_count(x))

    def uploaded(self, values: Tensor, device: torch.device) -> Tensor:
        """Returns the host's `values` on a GPU, without a wait, and keeps them as its copy."""
        x = upload(values.clone(), device)  # `upload` caches its result on its argument.
        self.note_copy(x, values)
        return x

    @compat.outside_graphs
    def forget_copy(self, x: Tensor) -> None:
        """Precedes a write that PyTorch may not count."""
        if self._copies and type(x) is Tensor and x.layout == torch.strided and not x.is_nested:
            self._copies.pop(x.untyped_storage(), None)

    @compat.unrecorded
    def for_host(self, x: Tensor) -> Tensor:
        """Returns the host's copy of the plain `x` if it has one, and else `x`. It never waits."""
        copy = self._copies.get(x.untyped_storage()) if type(x) is Tensor and x.is_cuda else None
        if copy is None or (copy.values.dtype, copy.writes) != (x.dtype, compat.write_count(x)):
            return x
        geometry = x.shape, x.stride(), x.storage_offset()
        self.refuse_early_if(
            (upload(copy.values, x.device).as_strided(*geometry) != x).any(),
            "an extension has changed the mask, the positions or the labels during the model's "
            "call, and seqsync has planned with the earlier values; change a clone",
        )
        return copy.values.as_strided(*geometry)

    def refuse_early_if(self, flag: Tensor, message: str) -> None:
        """Works as `refuse_if`, but `verify` waits only until the GPU has computed `flag`."""
        self._early_faults.append((Download(flag), message))

    @compat.unrecorded
    def refuse_if(self, flag: Tensor, message: str) -> None:
        """Has `verify` raise `message` if `flag` is true."""
        earlier = self._faults.get(message)
        self._faults[message] = flag if earlier is None else flag | earlier.to(flag.device)

    def verify(self) -> None:
        """Ends a pass. Raises if an assumption since the last `verify` was wrong."""
        self._has_ended_forward = True
        early, self._early_faults = self._early_faults, []
        for download, message in early:
            if download.wait():
                raise UnsupportedError(message)
        faults = self._faults
        self._faults = {}
        for message, flag in faults.items():
            if flag.item():
                raise UnsupportedError(message)


def _state_of(x: Tensor) -> Hashable:
    """Is equal for two tensors with the same elements, as far as PyTorch knows.

    A weak reference to a freed storage equals no other, even if the address is used again.
    """
    return weakref.ref(x.untyped_storage()), x.storage_offset(), x.stride(), compat.version(x)


class LatestLoss:
    """The loss that `seqctl` shows. That of a GPU counts once it has reached the host."""

    def __init__(self) -> None:
        self._value = math.nan
        self._on_the_way: deque[Download] = deque(maxlen=_LOSSES_MAX)

    def add(self, loss: Tensor) -> None:
        if loss.is_cuda:
            self._on_the_way.append(Download(loss))
        else:
            self._value = loss.item()

    def take(self) -> float:
        """Returns the latest loss that has arrived since the last `take`, or NaN."""
        while self._on_the_way and self._on_the_way[0].has_arrived():
            self._value = self._on_the_way.popleft().host.item()
        value = self._value
        self._value = math.nan
        return value
