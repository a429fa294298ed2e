"""Copies small files before a run changes them, and puts them back after the run.

So every run begins with the same files, and an old checkpoint keeps its small files too.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import shutil
import stat
from pathlib import Path

_FILE_BYTES_MAX = 1 << 20  # exclusive
_TOTAL_BYTES_MAX = 256 << 20
_ENTRY_BYTES = 4096  # what an empty file counts as, which also bounds the number of copies


class Copies:
    """Holds the copies for one run, below `folder` and under their full paths."""

    def __init__(self, folder: Path) -> None:
        self.old_files = folder / "old-files"
        self.new_files = folder / "new-files"  # what the run has written in their place
        self._copied: dict[Path, os.stat_result] = {}
        self._times: dict[Path, tuple[int, int]] = {}  # Trainer orders its checkpoints by them.
        self._bytes = 0

    def __contains__(self, path: Path) -> bool:
        return path in self._copied

    def keep(self, path: Path) -> bool:
        """Copies a file, a link or an empty folder once. Returns False if it is too large."""
        if path not in self._copied:
            status = path.lstat()
            if status.st_size >= _FILE_BYTES_MAX or self._bytes > _TOTAL_BYTES_MAX:
                return False
            if not stat.S_ISDIR(status.st_mode):
                _copy(path, _below(self.old_files, path))
            self._bytes += status.st_size + _ENTRY_BYTES
            self._copied[path] = status
            self._keep_times(path)
            self._keep_times(path.parent)
        return True

    def _keep_times(self, path: Path) -> None:
        status = path.lstat()
        self._times.setdefault(path, (status.st_atime_ns, status.st_mtime_ns))

    def changed(self) -> list[Path]:
        """Returns the paths that differ from their copies now, each folder before its contents."""
        return [path for path in sorted(self._copied) if not self._is_unchanged(path)]

    def restore(self) -> list[Path]:
        """Returns the paths that it has put back. Any others are still among `changed()`."""
        restored = []
        for path in self.changed():
            with contextlib.suppress(OSError):
                self._restore(path, self._copied[path])
                restored.append(path)
        for path, times in self._times.items():
            with contextlib.suppress(OSError):
                os.utime(path, ns=times, follow_symlinks=False)
        return restored

    def _restore(self, path: Path, old: os.stat_result) -> None:
        if os.path.lexists(path):
            aside = _below(self.new_files, path)
            aside.parent.mkdir(parents=True, exist_ok=True)
            new = path.lstat()
            if (
                os.path.samestat(old, new)
                and stat.S_ISREG(old.st_mode)
                and old.st_mode == new.st_mode
            ):
                _copy(path, aside)  # The file stays, with its owner and its other hard links.
            else:
                shutil.move(path, aside)
        if stat.S_ISDIR(old.st_mode):
            path.mkdir()
            path.chmod(stat.S_IMODE(old.st_mode))
        else:
            _copy(_below(self.old_files, path), path)

    def _is_unchanged(self, path: Path) -> bool:
        mode = self._copied[path].st_mode
        copy = _below(self.old_files, path)
        try:
            if stat.S_IFMT(path.lstat().st_mode) != stat.S_IFMT(mode):
                return False
            if stat.S_ISLNK(mode):
                return path.readlink() == copy.readlink()
            return stat.S_ISDIR(mode) or filecmp.cmp(path, copy, shallow=False)
        except OSError:
            return False


def _below(folder: Path, path: Path) -> Path:
    return folder / path.relative_to("/")


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy2(source, target, follow_symlinks=False)
