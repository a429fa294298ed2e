"""Finds out which files of earlier runs a run reads, such as a checkpoint or a cache.

It uses inotify(7). Holding each open for reading would slow the run's data loaders down.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path

_FILES_MAX = 4000  # Linux gives a user at least 8,192 watches.
_IN_MODIFY = 0x2
_IN_CLOSE_NOWRITE = 0x10
_IN_ONESHOT = 0x80000000
_EVENT = struct.Struct("iIII")


@contextlib.contextmanager
def watching(files: Sequence[Path]) -> Iterator[list[Path]]:
    """Yields a list that afterwards has those `files` which were read before any new write.

    The largest comes first. If the user has no watches left, the list lacks files.
    """
    read: list[Path] = []
    libc = ctypes.CDLL(None)
    queue = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if queue < 0:
        yield read
        return
    mask = ctypes.c_uint32(_IN_MODIFY | _IN_CLOSE_NOWRITE | _IN_ONESHOT)
    largest = sorted(files, key=_size, reverse=True)[:_FILES_MAX]
    watches = {libc.inotify_add_watch(queue, bytes(path), mask): path for path in largest}
    with open(queue, "rb", buffering=0) as stream:
        yield read
        events = _EVENT.iter_unpack(stream.read(2 * _FILES_MAX * _EVENT.size) or b"")
    closed = {watch for watch, kinds, _, _ in events if kinds & _IN_CLOSE_NOWRITE}
    read += [path for watch, path in watches.items() if watch in closed]


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0
