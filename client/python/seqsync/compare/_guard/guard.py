"""Decides on each change that a run is about to make to a file.

The command may do anything to the files that it has created, and may append to any file. Of another
file, a small one is copied first. For a large one the system call stays held, and the run is ended.
An error would not do, since trainers ignore errors when they remove old checkpoints.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

from seqsync.compare._guard import births
from seqsync.compare._guard.changes import Action, Change, changes_of
from seqsync.compare._guard.copies import Copies
from seqsync.compare._guard.questions import QuestionServer
from seqsync.compare._guard.seccomp import Listener
from seqsync.compare.probe import GUARD_VARIABLE

Result = TypeVar("Result")

_POLL_SECONDS = 0.1
_PATHS_MAX = 100_000
_SHARED_MEMORY = Path("/dev/shm")


class Refusal(NamedTuple):
    thread: int  # which waits in its system call, or the process that waits for an answer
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
        self._copied = Paths()
        self._since = time.time_ns()

    def note_copy(self, path: Path) -> None:
        """Notes an old file that may be put back, after which it would look new."""
        self._copied.add(path)

    def is_new(self, path: Path) -> bool:
        """Returns whether any process has created the file since the tool began."""
        return path not in self._copied and births.is_created_since(path, self._since)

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
        self.seccomp_error: OSError | None = None
        self.is_partial = False  # Of some processes, it sees only what Python changes.
        self._deciding = threading.Lock()
        self._created = created
        self._allowed = list(allowed)
        self._ignored = [folder.resolve(), Path("/proc"), Path("/sys"), *_compiler_caches()]
        self._temporary = Path(tempfile.gettempdir()).resolve()
        self._written = Paths()
        self._is_ending = threading.Event()
        self._stack = contextlib.ExitStack()

    def start(self, launch: Callable[[dict[str, str]], Result]) -> Result:
        """Calls `launch` with the further environment variables that the command needs.

        A filter can never be taken off a thread, so it gets a thread of its own.
        """
        server = QuestionServer()  # A process that a service starts, as for srun, has no filter.
        self._stack.callback(server.close)
        self._start_thread(lambda: self._serve_questions(server))
        variables = {GUARD_VARIABLE: server.name}
        filtered = self._stack.enter_context(ThreadPoolExecutor(1))
        try:
            listener = filtered.submit(Listener).result()
        except OSError as error:
            self.seccomp_error = error
            self.is_partial = True
            return launch(variables)
        self._stack.callback(listener.close)
        self._start_thread(lambda: self._serve_calls(listener))
        return filtered.submit(launch, variables).result()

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

    def _start_thread(self, serve: Callable[[], None]) -> None:
        serving = threading.Thread(target=serve)
        serving.start()
        self._stack.callback(serving.join)

    def _serve_calls(self, listener: Listener) -> None:
        while not self._is_ending.is_set():
            if not (call := listener.next_call(_POLL_SECONDS)):
                continue
            if not (refusal := self._refusal_of(call.thread, functools.partial(changes_of, call))):
                listener.allow(call)
            elif listener.is_waiting(call):
                self.refusals.append(refusal)

    def _serve_questions(self, server: QuestionServer) -> None:
        while not self._is_ending.is_set():
            if not (question := server.next_question(_POLL_SECONDS)):
                continue
            self.is_partial = True
            if refusal := self._refusal_of(question.pid, question.changes.copy):
                self.refusals.append(refusal)
            else:
                server.allow(question)

    def _refusal_of(self, thread: int, read_changes: Callable[[], list[Change]]) -> Refusal | None:
        change = None
        try:
            changes = [each for each in read_changes() if not self._is_ignored(each.path)]
            with self._deciding:
                for change in changes:
                    if not self._permits(change):
                        return Refusal(thread, change)
                for change in changes:
                    self._note(change)
        except Exception as error:  # such as a full disk; the call must not go on unchecked
            return Refusal(thread, change, error)
        return None

    def _is_ignored(self, path: Path) -> bool:
        if path.parent == self._temporary and path.match("seqsync-????????.log"):
            return True  # A private daemon removes the oldest of its own logs.
        return "__pycache__" in path.parts or any(map(path.is_relative_to, self._ignored))

    def _permits(self, change: Change) -> bool:
        action, path = change
        if action in (Action.CREATE, Action.APPEND, Action.LINK) or self._created.has_all_of(
            change
        ):
            return True
        if any(map(path.is_relative_to, self._allowed)):
            return True
        if action is Action.UPDATE and path.parent == _SHARED_MEMORY:
            return True
        if not os.path.lexists(path):
            return True
        if self.is_partial and self._created.is_new(path):  # such as the output of a compiler
            return True
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            if action is Action.RENAME and path not in self.copies:
                return False
            if os.listdir(path):  # The call will fail.
                return True
        elif not stat.S_ISREG(mode) and not stat.S_ISLNK(mode):  # a device, a pipe or a socket
            return True
        self._created.note_copy(path)
        # Other programs may be writing to a database too, so that is not put back.
        return self.copies.keep(path, restores=action is not Action.UPDATE)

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
