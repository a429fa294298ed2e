"""Reduces a batch to a checksum, by which two runs tell whether they have seen the same samples."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping

import numpy as np
import torch
from torch import Tensor

_DEPTH_MAX = 8  # of containers in containers, which may also form a circle


def checksum(batch: object, previous: int) -> int:
    """Continues the checksum `previous` of earlier batches."""
    for part in _parts(batch, _DEPTH_MAX):
        previous = zlib.crc32(part, previous)
    return previous


def _parts(value: object, depth: int) -> Iterator[bytes]:
    """Of an unknown object without attributes, only the type counts."""
    yield type(value).__name__.encode()
    if isinstance(value, Tensor):
        yield from _parts_of_tensor(value)
    elif isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        yield value.tobytes()
    elif isinstance(value, str | bytes | int | float):
        yield ascii(value).encode()
    elif depth:
        for inner in _contents(value):
            yield from _parts(inner, depth - 1)


def _contents(value: object) -> list[object]:
    if isinstance(value, Mapping):
        return list(value.items())
    if isinstance(value, list | tuple):
        return list(value)
    attributes = getattr(value, "__dict__", None)  # A proxy's `__getattr__` may answer anything.
    return list(attributes.values()) if isinstance(attributes, dict) else []


def _parts_of_tensor(x: Tensor) -> Iterator[bytes]:
    if x.is_nested or x.is_meta or x.is_quantized or x.layout != torch.strided:
        return
    yield repr((tuple(x.shape), x.dtype)).encode()
    if type(x).__torch_dispatch__ is Tensor.__torch_dispatch__ and x.numel():
        on_cpu = x.detach().cpu().resolve_conj().clone(memory_format=torch.contiguous_format)
        yield on_cpu.as_strided((x.numel(),), (1,)).view(torch.uint8).numpy().tobytes()
