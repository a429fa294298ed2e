"""Tensors over memory of the C libraries, and copies between the host and a device."""

from __future__ import annotations

import contextlib
import ctypes
import math
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._transport import hashes
from seqsync.torch._transport.parts import dense_words, parts_of

nccl_bytes: Counter[torch.device] = Counter()  # that our communicators have taken as they opened
_uploads = WeakIdKeyDictionary()  # each index with its copies on GPUs

_PART = 1 << 22
_PRIME = 0xFFFFFFFB
_MULTIPLIER = 0x9E3779B1

StartedChecksum = list[int | torch.Tensor]  # of each part of a tensor; that of a GPU is still there


def borrow(address: int | None, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    """A view of memory that a session owns. It may be read-only and must never reach the user."""
    size = math.prod(shape) * dtype.itemsize
    if size == 0:
        return torch.empty(shape, dtype=dtype, device="cpu")
    assert address
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=dtype).view(shape)


def upcast(x: torch.Tensor) -> torch.Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))


def on_host(tensor: torch.Tensor, dtype: torch.dtype | None = None) -> torch.Tensor:
    """`tensor` as contiguous host memory that C can read. It is copied only where necessary."""
    return tensor.detach().to("cpu", dtype).resolve_conj().resolve_neg().contiguous()


@contextlib.contextmanager
def on_stream(stream: torch.cuda.Stream) -> Iterator[None]:
    """Runs the block on `stream`, also in a thread whose current GPU is another.

    By itself, `torch.cuda.stream` ends by selecting that other GPU, which creates a context there.
    """
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield


def upload(index: torch.Tensor, device: torch.device) -> torch.Tensor:
    """The host tensor `index`, which never changes, on `device`.

    On a GPU, the host does not wait for the copy, and `index` keeps it.
    """
    if device.type != "cuda" or index.is_cuda:
        return index.to(device)
    copies = vars(index).setdefault("uploads", {})
    stream = torch.cuda.current_stream(device)
    if (key := (stream.device, stream.stream_id)) not in copies:
        copies[key] = _upload(index, device)
        _uploads[index] = copies
    result: torch.Tensor = copies[key]
    return result


def drop_uploads() -> None:
    """Even a small copy keeps the allocator from freeing the segment that it lies in."""
    for copies in list(_uploads.values()):
        copies.clear()


@unrecorded
@torch.inference_mode(False)
def _upload(index: torch.Tensor, device: torch.device) -> torch.Tensor:
    return index.contiguous().pin_memory().to(device, non_blocking=True)


class Download:
    """A copy of a tensor on a GPU into `host`, for which the host does not wait."""

    @unrecorded
    def __init__(self, x: torch.Tensor) -> None:
        self.host = torch.empty(x.shape, dtype=x.dtype, device="cpu", pin_memory=True)
        self.host.copy_(x.detach(), non_blocking=True)
        self._end = torch.cuda.Event()
        self._end.record(torch.cuda.current_stream(x.device))

    def has_arrived(self) -> bool:
        return bool(self._end.query())

    def wait(self) -> torch.Tensor:
        self._end.synchronize()
        return self.host


def checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """A checksum of the bits of each tensor, of any dtype, layout or class. Without bits, it is 0.

    Those of tensors on a GPU are computed there, and cost one wait for it together.
    """
    return finish_checksums([start_checksum(x) for x in tensors])


def start_checksum(tensor: torch.Tensor) -> StartedChecksum:
    """Takes the checksum of the present bits of `tensor`, without a wait for its GPU."""
    parts = [x for x in parts_of(tensor) if x.numel()]
    return [hashes.on_gpu([x], x.device) if x.is_cuda else hashes.on_host([x]) for x in parts]


def stack_checksums(started: Sequence[StartedChecksum]) -> torch.Tensor | None:
    """Returns the parts that are on GPUs, if there are any."""
    sums = [x for parts in started for x in parts if isinstance(x, torch.Tensor)]
    return torch.stack([x.to(sums[0].device) for x in sums]) if sums else None


def finish_checksums(
    started: Sequence[StartedChecksum], early: Download | None = None
) -> list[int]:
    """It waits for all work of the GPU, unless it gets an `early` copy of `stack_checksums`."""
    sums = early.wait() if early else stack_checksums(started)
    found = iter(() if sums is None else sums.tolist())
    results = []
    for parts in started:
        total = 0
        for x in parts:
            value = x if isinstance(x, int) else next(found)
            total = (total * _MULTIPLIER + value) % _PRIME
        results.append(total)
    return results


class Digest:
    """One checksum of the shapes and values of several tensors. Only `value` waits for a GPU."""

    def __init__(self) -> None:
        self._shapes: list[torch.Size] = []
        self._checksums: list[StartedChecksum] = []

    @unrecorded
    def add(self, x: torch.Tensor) -> None:
        # An expanded axis only repeats its first index.
        unexpanded = tuple(slice(None) if stride else slice(1) for stride in x.stride())
        values = torch.atleast_1d(x.detach()[unexpanded])
        longest = values.shape.index(max(values.shape))
        blocks = values.chunk(1 + values.numel() // _PART, longest)  # since a checksum may copy
        self._shapes.append(x.shape)
        self._checksums += map(start_checksum, blocks)

    @unrecorded
    def value(self) -> int:
        return zlib.crc32(repr((self._shapes, finish_checksums(self._checksums))).encode())


def checksum(tensor: torch.Tensor) -> int:
    """The CRC-32 of a dense tensor."""
    host = dense_words(tensor, "cpu")
    return zlib.crc32((ctypes.c_char * host.nbytes).from_address(host.data_ptr() or 1))


def has_passed(event: Any) -> bool:
    """Returns, without a wait, whether its device has reached a CUDA event."""
    try:
        return event is None or bool(event.query())
    except RuntimeError:  # as after a fault of the device, which the script's next call reports
        return False
