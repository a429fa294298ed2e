"""Copies tensors to host memory, once for all ranks of a host that have the same values.

The first rank of each host writes its tensors to a file in memory. The others map that file, and
copy only the tensors whose bits differ from it. Each rank can then read all its copies without the
others, as it must after an error.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import mmap
import os
import socket
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._transport.group import Group

_ALIGNMENT = 64
_CLOSE_ON_EXEC = 1  # MFD_CLOEXEC


class _File(NamedTuple):
    path: str
    name: str  # which is random, since the path may be another process's in another container
    sizes: list[int]  # the bytes of each tensor


def shared(group: Group, tensors: Sequence[Tensor]) -> list[Tensor]:
    """Returns a copy of each of the integer `tensors`, to be read only. Collective."""
    hosts = group.objects(socket.gethostname())
    first = hosts.index(hosts[group.rank])
    with contextlib.ExitStack() as stack:
        file = None
        parts: list[Tensor] = []
        if group.rank == first and hosts.count(hosts[first]) > 1:
            with contextlib.suppress(OSError):  # as under a limit on the size of files
                file, parts = _write(tensors, stack)
        file = group.objects(file)[first]
        if file and group.rank != first:
            with contextlib.suppress(OSError):
                parts = _read(file)
        group.transport.barrier()  # the mappings outlast the descriptor
    parts = parts[: len(tensors)]
    return [_part_or_copy(x, part) for x, part in itertools.zip_longest(tensors, parts)]


def _write(tensors: Sequence[Tensor], stack: contextlib.ExitStack) -> tuple[_File, list[Tensor]]:
    name = f"seqsync-verify-{os.urandom(8).hex()}"
    descriptor = _file_in_memory(name)
    stack.callback(os.close, descriptor)
    sizes = [x.nbytes for x in tensors]
    os.ftruncate(descriptor, _offsets(sizes)[-1])
    parts = _map(descriptor, sizes, mmap.ACCESS_WRITE)
    for x, part in zip(tensors, parts, strict=True):
        _viewed_as(part, x).copy_(x)
    return _File(f"/proc/{os.getpid()}/fd/{descriptor}", name, sizes), parts


def _file_in_memory(name: str) -> int:
    """conda's Python has no `os.memfd_create`, since it was built for an old glibc."""
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor: int = create(name.encode(), _CLOSE_ON_EXEC) if create else -1
    if descriptor < 0:
        raise OSError("memfd_create has failed")
    return descriptor


def _read(file: _File) -> list[Tensor]:
    if file.name not in os.readlink(file.path):
        return []
    with open(file.path, "rb") as opened:
        return _map(opened.fileno(), file.sizes, mmap.ACCESS_COPY)  # PyTorch wants write access


def _offsets(sizes: list[int]) -> list[int]:
    """Returns where each tensor begins, and then the size of the file. Empty ones take room too."""
    return [0, *itertools.accumulate((size // _ALIGNMENT + 1) * _ALIGNMENT for size in sizes)]


def _map(descriptor: int, sizes: list[int], access: int) -> list[Tensor]:
    if not sizes:
        return []
    data = torch.frombuffer(mmap.mmap(descriptor, 0, access=access), dtype=torch.uint8)
    return [data[at : at + size] for at, size in zip(_offsets(sizes), sizes, strict=False)]


def _viewed_as(part: Tensor, x: Tensor) -> Tensor:
    return part.view(x.dtype).view(x.shape)


def _part_or_copy(x: Tensor, part: Tensor | None) -> Tensor:
    if part is not None and len(part) == x.nbytes and torch.equal(_viewed_as(part, x), x.cpu()):
        return _viewed_as(part, x)
    return x.to("cpu", copy=True)
