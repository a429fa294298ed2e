"""Says what a held system call or a call in Python would do, and to which files."""

from __future__ import annotations

import ctypes
import enum
import os
import re
import struct
from pathlib import Path
from typing import Any, NamedTuple

from seqsync.compare._guard.seccomp import WRITE_FLAGS, HeldCall

AUDIT_EVENTS = frozenset(
    "open os.truncate os.remove os.rmdir os.rename os.link os.mkdir os.symlink".split()
)

_AT_FDCWD = -100
_PATH_MAX = 4096
_RENAME_NOREPLACE = 1
_STREAMS = {"/dev/stdout": "/dev/fd/1", "/dev/stderr": "/dev/fd/2"}


class Action(enum.Enum):
    """The values are the verbs of the message that names a file."""

    CREATE = "create"  # fails if the path exists
    APPEND = "append to"
    LINK = "link to"  # gives the file a further name
    UPDATE = "write into"  # in place, as in a database or a memory map
    OVERWRITE = "overwrite"
    REMOVE = "remove"
    RENAME = "rename"


class Change(NamedTuple):
    action: Action
    path: Path  # absolute, and without symbolic links among its folders


def changes_of(call: HeldCall) -> list[Change]:  # noqa: C901 (one case for each system call)
    caller = _Caller(call.thread)
    first, second, third, fourth, fifth, _ = call.arguments
    match call.name:
        case "open":
            return _opening(caller.path(first), second)
        case "openat":
            return _opening(caller.path(second, first), third)
        case "openat2":
            (flags,) = struct.unpack("Q", caller.read(third, 8))
            return _opening(caller.path(second, first), flags)
        case "creat" | "truncate":
            return _opening(caller.path(first), os.O_TRUNC)
        case "ftruncate":
            return [Change(Action.UPDATE, _target(caller.descriptor(first)))]
        case "unlink" | "rmdir":
            return [Change(Action.REMOVE, _entry(caller.path(first)))]
        case "unlinkat":
            return [Change(Action.REMOVE, _entry(caller.path(second, first)))]
        case "rename":
            return _renaming(caller.path(first), caller.path(second))
        case "renameat":
            return _renaming(caller.path(second, first), caller.path(fourth, third))
        case "renameat2":
            return _renaming(caller.path(second, first), caller.path(fourth, third), fifth)
        case "link":
            return _linking(caller.path(first), caller.path(second))
        case "linkat":
            return _linking(caller.path(second, first), caller.path(fourth, third))
        case "mkdir":
            created = caller.path(first)
        case "mkdirat":
            created = caller.path(second, first)
        case "symlink":
            created = caller.path(second)
        case "symlinkat":
            created = caller.path(third, second)
    return [Change(Action.CREATE, _entry(created))]


def changes_of_event(event: str, arguments: tuple[Any, ...]) -> list[Change]:
    """Returns the changes that one of `AUDIT_EVENTS` announces in this process."""
    announced: tuple[Any, ...] = event, *arguments
    match announced:
        case "open", name, _, flags if flags & WRITE_FLAGS and not isinstance(name, int):
            # `tempfile` names the folder here, and its opener then announces the file.
            return [] if os.path.isdir(name) else _opening(_own_path(name), flags)
        case "os.truncate", int(descriptor), _:
            return [Change(Action.UPDATE, _target(Path(f"/proc/self/fd/{descriptor}")))]
        case "os.truncate", name, _:
            return _opening(_own_path(name), os.O_TRUNC)
        case "os.remove" | "os.rmdir", name, folder:
            return [Change(Action.REMOVE, _entry(_own_path(name, folder)))]
        case "os.rename", source, target, source_folder, target_folder:
            return _renaming(_own_path(source, source_folder), _own_path(target, target_folder))
        case "os.link", source, target, source_folder, target_folder:
            return _linking(_own_path(source, source_folder), _own_path(target, target_folder))
        case ("os.mkdir", name, _, folder) | ("os.symlink", _, name, folder):
            return [Change(Action.CREATE, _entry(_own_path(name, folder)))]
    return []


def changes_of_save(name: str | os.PathLike[str]) -> list[Change]:
    """Returns the changes of a library that may write through a symbolic link, or replace it."""
    path = _own_path(name)
    return [Change(Action.OVERWRITE, _target(path)), Change(Action.OVERWRITE, _entry(path))]


def _own_path(name: str | bytes | os.PathLike[str], folder: int = _AT_FDCWD) -> Path:
    return Path("/proc/self", "cwd" if folder < 0 else f"fd/{folder}", os.fsdecode(name))


def _opening(path: Path, flags: int) -> list[Change]:
    if not flags & WRITE_FLAGS or flags & os.O_DIRECTORY:  # The latter is part of O_TMPFILE.
        return []
    if flags & os.O_CREAT and flags & os.O_EXCL:
        action = Action.CREATE
    elif flags & os.O_TRUNC:
        action = Action.OVERWRITE
    elif flags & os.O_APPEND:
        action = Action.APPEND
    elif flags & os.O_WRONLY:
        action = Action.OVERWRITE
    else:
        action = Action.UPDATE
    return [Change(action, _target(path))]


def _renaming(source: Path, target: Path, flags: int = 0) -> list[Change]:
    action = Action.CREATE if flags & _RENAME_NOREPLACE else Action.OVERWRITE
    return [Change(Action.RENAME, _entry(source)), Change(action, _entry(target))]


def _linking(source: Path, target: Path) -> list[Change]:
    return [Change(Action.LINK, _target(source)), Change(Action.CREATE, _entry(target))]


def _target(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _entry(path: Path) -> Path:
    """Resolves all but the last part, since removing or renaming a link leaves its target alone."""
    return _target(path.parent) / path.name


class _Caller:
    """Reads the arguments of a call as its thread means them."""

    def __init__(self, thread: int) -> None:
        self._proc = f"/proc/{thread}"

    def read(self, address: int, size: int) -> bytes:
        with open(f"{self._proc}/mem", "rb", buffering=0) as memory:
            return os.pread(memory.fileno(), size, address)

    def descriptor(self, argument: int) -> Path:
        number = ctypes.c_int(argument).value
        return Path(self._proc, "cwd" if number == _AT_FDCWD else f"fd/{number}")

    def path(self, address: int, folder: int = _AT_FDCWD) -> Path:
        text = os.fsdecode(self.read(address, _PATH_MAX).partition(b"\0")[0])
        text = _STREAMS.get(text, text)
        text = re.sub(r"^/proc/(thread-)?self(?=/)|^/dev(?=/fd/)", self._proc, text)
        return self.descriptor(folder) / text
