"""Tensors over memory of the C libraries."""

from __future__ import annotations

import ctypes
import math
import zlib

import torch


def borrow(address: int | None, shape: tuple[int, ...], dtype: torch.dtype) -> torch.Tensor:
    """A view of memory that a session owns. It may be read-only and must never reach the user."""
    size = math.prod(shape) * dtype.itemsize
    if size == 0:
        return torch.empty(shape, dtype=dtype, device="cpu")
    assert address
    return torch.frombuffer((ctypes.c_char * size).from_address(address), dtype=dtype).view(shape)


def on_host(tensor: torch.Tensor, dtype: torch.dtype | None = None) -> torch.Tensor:
    """`tensor` as contiguous host memory that C can read. It is copied only where necessary."""
    return tensor.detach().to("cpu", dtype).resolve_conj().resolve_neg().contiguous()


def checksum(tensor: torch.Tensor) -> int:
    host = on_host(tensor)
    return zlib.crc32((ctypes.c_char * host.nbytes).from_address(host.data_ptr() or 1))
