"""Gives the freed activations of a turn on CPUs back to the system.

Turns run on two threads, and glibc keeps a heap for each. One thread cannot reuse what is free in
the heap of the other, so the process would stay as large as two turns together.
"""

from __future__ import annotations

import ctypes
import mmap
from pathlib import Path

import torch

# A trim costs the next turn a page fault for each page, so smaller gains are not worth one.
_GROWTH_BYTES = 1 << 30


class _Heap:
    def __init__(self) -> None:
        self._trimmed_bytes = 0

    def trim(self, device: torch.device) -> None:
        """Returns free memory to the system if the process has grown. No turn may have a graph."""
        if device.type == "cpu" and _resident_bytes() > self._trimmed_bytes + _GROWTH_BYTES:
            ctypes.CDLL(None).malloc_trim(0)
            self._trimmed_bytes = _resident_bytes()


def _resident_bytes() -> int:
    _size, resident, *_ = Path("/proc/self/statm").read_text().split()
    return int(resident) * mmap.PAGESIZE


trim = _Heap().trim
