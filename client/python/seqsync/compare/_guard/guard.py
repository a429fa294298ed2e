"""Decides on each change that a run is about to make to a file.

The command may do anything to the files that it has created, and may append to any file. Of another
file, a small one is copied first. For a large one the system call stays held, and the run is ended.
An error would not do, since trainers ignore errors when they remove old checkpoints.

The run is also ended before it opens an old file to update it in place, as it would a database.
Other programs may be writing to that too, and putting a copy back would undo their work.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

from seqsync.compare._guard.changes import Action, Change, changes_of
from seqsync.compare._guard.copies import Copies
from seqsync.compare._guard.seccomp import HeldCall, Listener

Result = TypeVar("Result")

_POLL_SECONDS = 0.1
_PATHS_MAX = 100_000
_SHARED_MEMORY = Path("/dev/shm")
_BESIDE_DATABASE = re.compile(r"(.+)-(journal|wal|shm|lock)|(.+)/lock\.mdb")  # of SQLite and LMDB


class Refusal(NamedTuple):
    thread: int  # which waits in its system call
    change: Change | None  # None if its arguments could not be read
    error: Exception | None = None


class Paths:
    """Remembers paths in their order, and forgets the oldest beyond a bound."""

    def __init__(self) -> None:
        self._paths: dict[Path, None] = {}

    def add(self, path: Path) -> None:
        self._paths[path] = None
        if len(self._paths) > _PATHS_MAX:  # Most are gone, such as a loader's shared memory.
            self._paths = dict.fromkeys(self.existing()[-_PATHS_MAX // 2 :])

    def __contains__(self, path: Path) -> bool:
        return path in self._paths

    def existing(self) -> list[Path]:
        return list(filter(os.path.lexists, self._paths))

    def covers(self, path: Path) -> bool:
        """Returns whether it has `path`, or a folder above it."""
        return any(each in self._paths for each in (path, *path.parents))


class Created(Paths):
    """Remembers the paths that the command has created, and its hard links to old files."""

    def __init__(self) -> None:
        super().__init__()
        self._old_inodes: set[int] = set()

    def note_link(self, source: Path) -> None:
        if not self.covers(source) and source.exists():
            self._old_inodes.add(source.stat().st_ino)

    def has_all_of(self, change: Change) -> bool:
        """Returns whether the change concerns only what the command has created."""
        is_write = change.action in (Action.OVERWRITE, Action.UPDATE)
        with contextlib.suppress(OSError):
            if is_write and self._old_inodes and change.path.lstat().st_ino in self._old_inodes:
                return False
        return self.covers(change.path)


class Guard:
    """Guards one run. `created` has what the command has created, also in earlier runs."""

    def __init__(self, folder: Path, created: Created, allowed: Iterable[Path]) -> None:
        self.copies = Copies(folder)
        self.refusals: list[Refusal] = []
        self._created = created
        self._allowed = list(allowed)
        self._ignored = [folder.resolve(), Path("/proc"), Path("/sys"), *_compiler_caches()]
        self._temporary = Path(tempfile.gettempdir()).resolve()
        self._written = Paths()
        self._is_ending = threading.Event()
        self._stack = contextlib.ExitStack()

    def start(self, launch: Callable[[], Result]) -> Result:
        """Calls `launch` in a thread of its own, since a filter can never be taken off a thread."""
        filtered = self._stack.enter_context(ThreadPoolExecutor(1))
        listener = filtered.submit(Listener).result()
        self._stack.callback(listener.close)
        serving = threading.Thread(target=self._serve_calls, args=(listener,))
        serving.start()
        self._stack.callback(serving.join)
        return filtered.submit(launch).result()

    def close(self) -> None:
        self._is_ending.set()
        self._stack.close()

    def written(self) -> list[Path]:
        """Returns the files that the run has written and left."""
        files = Paths()
        for path in self._written.existing():
            # A folder is here if it was renamed, as trainers do when a checkpoint is complete.
            for file in _files_at(path):
                if file not in self.copies:
                    files.add(file)
        return files.existing()

    def _serve_calls(self, listener: Listener) -> None:
        while not self._is_ending.is_set():
            if not (call := listener.next_call(_POLL_SECONDS)):
                continue
            if not (refusal := self._refusal_of(call)):
                listener.allow(call)
            elif listener.is_waiting(call):
                self.refusals.append(refusal)

    def _refusal_of(self, call: HeldCall) -> Refusal | None:
        change = None
        try:
            changes = [each for each in changes_of(call) if not self._is_ignored(each.path)]
            for change in changes:
                if not self._permits(change):
                    return Refusal(call.thread, change)
            for change in changes:
                self._note(change)
        except Exception as error:  # such as a full disk; the call must not go on unchecked
            return Refusal(call.thread, change, error)
        return None

    def _is_ignored(self, path: Path) -> bool:
        if path.parent == self._temporary and path.match("seqsync-????????.log"):
            return True  # A private daemon removes the oldest of its own logs.
        return "__pycache__" in path.parts or any(map(path.is_relative_to, self._ignored))

    def _permits(self, change: Change) -> bool:
        action, path = change
        if action is Action.START:
            return False
        if action in (Action.CREATE, Action.APPEND, Action.LINK):
            return True
        if self._created.has_all_of(change) or not os.path.lexists(path):
            return True
        database = _database_of(path)
        if any(map((database or path).is_relative_to, self._allowed)) or path in self._allowed:
            return True
        # Even a reader updates the files beside a database. A writer is stopped at the main one.
        if action is Action.UPDATE and (database or path.parent == _SHARED_MEMORY):
            return True
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            if action is Action.RENAME and path not in self.copies:
                return False
            if os.listdir(path):  # The call will fail.
                return True
        elif not stat.S_ISREG(mode) and not stat.S_ISLNK(mode):  # a device, a pipe or a socket
            return True
        if action is Action.UPDATE and path not in self.copies and _has_data(path):
            return False
        return self.copies.keep(path)

    def _note(self, change: Change) -> None:
        action, path = change
        if action is Action.LINK:
            self._created.note_link(path)
        if action in (Action.LINK, Action.REMOVE, Action.RENAME):
            return
        exists = os.path.lexists(path)
        if not exists and path not in self.copies and not self._created.covers(path):
            self._created.add(path)
        if not exists or (action is not Action.CREATE and not os.path.isdir(path)):
            self._written.add(path)


def _database_of(path: Path) -> Path | None:
    """Returns the database whose journal or table of locks is at `path`."""
    if not (match := _BESIDE_DATABASE.fullmatch(str(path))):
        return None
    database = Path(match[1] or f"{match[3]}/data.mdb")
    return database if database.is_file() else None


def _has_data(path: Path) -> bool:
    """Caches have lock files, which some libraries open for an update and fill with their ID."""
    return path.lstat().st_size > 0 and path.suffix != ".lock"


def _files_at(path: Path) -> Iterator[Path]:
    if path.is_file():
        yield path
    elif not path.is_symlink():
        for folder, _, names in os.walk(path):
            yield from filter(Path.is_file, (Path(folder, name) for name in names))


def _compiler_caches() -> Iterator[Path]:
    """Yields the folders in which compilers replace their own results."""
    for folder in "~/.triton", "~/.cache/torch_extensions", "~/.nv":
        yield Path(os.path.expanduser(folder)).resolve()
    yield from Path(tempfile.gettempdir()).resolve().glob("torchinductor_*")
