"""Reads the time at which a file was created, which `os.stat` lacks on Linux. See statx(2)."""

from __future__ import annotations

import ctypes
import struct
import time
from pathlib import Path

_AT_FDCWD = -100
_AT_SYMLINK_NOFOLLOW = 0x100
_STATX_BTIME = 0x800
_STATX = struct.Struct("I76xqI164x")  # stx_mask and stx_btime


def is_created_since(path: Path, nanoseconds: int) -> bool:
    """Returns False also if the C library or the file system does not tell."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    status = ctypes.create_string_buffer(_STATX.size)
    if not statx or statx(_AT_FDCWD, bytes(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, status):
        return False
    mask, seconds, fraction = _STATX.unpack(status.raw)
    birth: int = seconds * 10**9 + fraction
    return bool(mask & _STATX_BTIME) and nanoseconds < birth <= time.time_ns()
