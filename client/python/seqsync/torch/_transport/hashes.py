"""Hashes all bytes of some tensors in their order, about as fast as the memory delivers them.

The host uses XXH3. A GPU has no such kernel, and pointwise operators would write each byte several
times. So it multiplies the bytes, as rows of int8, with a fixed random matrix:

    [rows, 1024] @ [1024, 8]        # reads each byte once, and leaves 32 bytes of each row

Each of the 8 sums misses a change of the row with a chance of at most 1/256. Integers are exact, so
all GPUs get the same sums. The step is repeated until pointwise operators can take the rest.

The host and a GPU give different hashes. Neither covers shapes or dtypes.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import random
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from seqsync import _c
from seqsync.torch._internals import compat
from seqsync.torch._transport.parts import as_bytes, dense_words

_ROW = 1024  # bytes; their sums are at most 2**24, and so are exact in float32 too
_SUMS = 8
_TILE = 32 * _ROW  # cuBLAS takes whole tiles of rows best
_ALIGNMENT = 16
_REST = 1 << 18  # bytes that the pointwise operators take
_JOINED = 1 << 22  # Smaller tensors share a product, since copying them is faster than a launch.
_BLOCK = 1 << 26  # bytes of one product
_FLOAT_ROWS = 1 << 13  # that are converted at once


def on_host(tensors: Iterable[Tensor]) -> int:
    """Returns the hash of dense tensors. One that is not in contiguous host memory is copied."""
    hashes = [_xxh3(x if x.is_cpu and _is_packed(x) else dense_words(x, "cpu")) for x in tensors]
    return hash(tuple(hashes))


def _is_packed(x: Tensor) -> bool:
    return x.is_contiguous() and not (x.is_conj() or x.is_neg())


def _xxh3(x: Tensor) -> int:
    data = ctypes.c_void_p(x.data_ptr())
    shape = _c.BucketShape(elements=x.nbytes, dtype=_c.U8)
    result: int = _c.function("parameter_digest")(ctypes.byref(data), ctypes.byref(shape), 1)
    return result


def on_gpu(tensors: Iterable[Tensor], device: torch.device) -> Tensor:
    """Returns the hash of dense tensors as a scalar on `device`, without a wait for it.

    A tensor that lies elsewhere is copied there in blocks.
    """
    data = (as_bytes(x if _is_packed(x) else dense_words(x, x.device)) for x in tensors)
    blocks = (y for x in data for y in (x.split(_BLOCK) if x.nbytes > _BLOCK else [x]))
    return _hash((x if x.device == device else x.to(device) for x in blocks), device)


def fingerprint(x: Tensor) -> list[Tensor]:
    """Returns about a thousandth as many bytes as the packed `x` has, which stand for its values.

    It takes a quarter of the launches of `on_gpu`, and the caller can compare many at once.
    """
    return list(_condensed(_condensed(iter(as_bytes(x).split(_BLOCK)))))


def _hash(pieces: Iterator[Tensor], device: torch.device) -> Tensor:
    first = []
    size = 0
    for x in pieces:
        first.append(x)
        size += x.nbytes
        if size > _REST:
            return _hash(_condensed(itertools.chain(first, pieces)), device)
    return _mixed(torch.cat([torch.zeros(8 + -size % 8, dtype=torch.uint8, device=device), *first]))


def _condensed(pieces: Iterator[Tensor]) -> Iterator[Tensor]:
    """Yields the sums of all whole tiles in `pieces`, and at the end the bytes that are left."""
    waiting: list[Tensor] = []
    size = 0
    for x in pieces:
        if x.nbytes >= _JOINED:
            sums, x = _product(x)
            yield sums
        waiting.append(x)
        size += x.nbytes
        if size >= 4 * _JOINED:
            sums, x = _product(torch.cat(waiting))
            yield sums
            waiting = [x]
            size = x.nbytes
    if size >= _TILE:
        yield from _product(torch.cat(waiting))
    else:
        yield from waiting


def _product(data: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the bytes of the sums of the whole tiles in `data`, and the bytes after those."""
    end = len(data) - len(data) % _TILE
    rows = data[:end].view(torch.int8).view(-1, _ROW)
    if rows.data_ptr() % _ALIGNMENT:
        rows = rows.clone()
    key = _key(data.device)
    if compat.has_int8_products(data.device):
        sums = compat.int8_product(rows, key)
    else:
        with torch.autocast(data.device.type, enabled=False):
            sums = torch.cat([(x.float() @ key.float()).int() for x in rows.split(_FLOAT_ROWS)])
    return as_bytes(sums), data[end:].clone() if end < len(data) else data.new_empty(0)


@functools.cache
@torch.inference_mode(False)
def _key(device: torch.device) -> Tensor:
    """Returns the random matrix, by columns, as cuBLAS needs it for int8."""
    numbers = bytearray(random.Random(0).randbytes(_SUMS * _ROW))
    return torch.frombuffer(numbers, dtype=torch.int8).view(_SUMS, _ROW).to(device).t()


def _mixed(data: Tensor) -> Tensor:
    """Returns the sum of a hash of each word with its position."""
    words = data.view(torch.int32)
    z = torch.arange(len(words), device=data.device) << 32
    z = (z + words + 1) * 0x2545F4914F6CDD1D  # Products wrap around.
    return ((z ^ (z >> 31)) * 0x3C79AC492BA7B653).sum()
