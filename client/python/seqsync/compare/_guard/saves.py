"""Waits for a save that another thread or process of a stopped run is still making.

No trainer announces such a save. Its signs are bytes being written, a file that was opened during
training and is still open, and a stopped rank that keeps a processor busy.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from seqsync.compare import _processes

_POLL_SECONDS = 0.5
_STALLED_SECONDS = 30  # without a written MiB; a log stays open, and a thread may poll, for ever
_BUSY_SHARE = 0.2  # of a processor


class SaveWatch:
    """Watches the processes that `processes` returns."""

    def __init__(self, processes: Callable[[], Iterable[int]]) -> None:
        self._processes = processes
        self._logs: set[Path] = set()
        self._since = time.time()

    def note_logs(self, has_begun_training: Callable[[], bool]) -> None:
        """Notes the files that are open before the first step ends, since those are no saves."""
        now = time.time()
        files = self._open_files()
        if not has_begun_training():
            self._logs = files
            self._since = now

    def wait(self, stopped: Collection[int], seconds: float) -> list[Path]:
        """Returns the files that are still open when it gives up. `stopped` has process IDs."""
        last_write = started = time.monotonic()
        while True:
            _processes.exit_if_signaled()
            written = self._written_mebibytes()
            cpu_seconds = {pid: _cpu_seconds(pid) for pid in stopped}
            time.sleep(_POLL_SECONDS)
            now = time.monotonic()
            files = sorted(filter(self._is_recent, self._open_files() - self._logs))
            used = max((_cpu_seconds(pid) - x for pid, x in cpu_seconds.items()), default=0)
            if self._written_mebibytes() != written:
                last_write = now
            elif not files and used < _BUSY_SHARE * _POLL_SECONDS:
                return []
            if now > min(last_write + _STALLED_SECONDS, started + seconds):
                return files

    def _written_mebibytes(self) -> int:
        return sum(map(written_mebibytes, self._processes()))

    def _is_recent(self, path: Path) -> bool:
        with contextlib.suppress(OSError):
            return path.stat().st_mtime >= self._since - 1  # Some file systems round to seconds.
        return False

    def _open_files(self) -> set[Path]:
        files: set[Path] = set()
        for pid in self._processes():
            with contextlib.suppress(OSError):
                numbers = os.listdir(f"/proc/{pid}/fd")
                files.update(filter(None, (_written_file(pid, number) for number in numbers)))
        return files


def _written_file(pid: int, number: str) -> Path | None:
    """Returns the regular file of a descriptor that writes to it, unless it only appends."""
    with contextlib.suppress(OSError):
        link = f"/proc/{pid}/fd/{number}"
        status = os.stat(link)
        if stat.S_ISREG(status.st_mode) and status.st_nlink:
            details = Path(f"/proc/{pid}/fdinfo/{number}").read_text()
            flags = int(re.findall(r"flags:\s*(\d+)", details)[0], 8)
            if flags & os.O_ACCMODE and not flags & os.O_APPEND:
                return Path(os.readlink(link))
    return None


def written_mebibytes(pid: int) -> int:
    with contextlib.suppress(OSError):
        for count in re.findall(r"^wchar: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.M):
            return int(count) >> 20
    return 0


def _cpu_seconds(pid: int) -> float:
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        in_user_mode, in_kernel = fields[11:13]
        return (int(in_user_mode) + int(in_kernel)) / os.sysconf("SC_CLK_TCK")
    return 0
