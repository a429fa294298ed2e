"""Says what a held system call would do, and to which files."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import os
import re
import struct
from pathlib import Path
from typing import NamedTuple

from seqsync.compare._guard.limits import SERVICE_CLIENTS
from seqsync.compare._guard.seccomp import WRITE_FLAGS, HeldCall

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
    START = "start"  # a program that has a service start processes


class Change(NamedTuple):
    action: Action
    path: Path  # absolute, and without symbolic links among its folders


class OtherMountsError(Exception):
    """The caller's paths may mean other files than they do in this process."""


def changes_of(call: HeldCall) -> list[Change]:  # noqa: C901 (one case for each system call)
    caller = _Caller(call.thread)
    first, second, third, fourth, fifth, _ = call.arguments
    match call.name:
        case "execve":
            return _starting(caller, first)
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


def _starting(caller: _Caller, address: int) -> list[Change]:
    with contextlib.suppress(OSError):  # A process that cannot be read is stopped at its writes.
        program = caller.descriptor(_AT_FDCWD) / caller.text(address)
        if program.name in SERVICE_CLIENTS and program.exists():  # `execvp` tries many folders.
            return [Change(Action.START, _entry(program))]
    return []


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


def _mounts_of(process: str) -> list[str]:
    return [os.readlink(f"{process}/{name}") for name in ("ns/mnt", "root")]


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

    def text(self, address: int) -> str:
        return os.fsdecode(self.read(address, _PATH_MAX).partition(b"\0")[0])

    def path(self, address: int, folder: int = _AT_FDCWD) -> Path:
        text = self.text(address)
        if _mounts_of(self._proc) != _mounts_of("/proc/self"):
            raise OtherMountsError
        text = _STREAMS.get(text, text)
        text = re.sub(r"^/proc/(thread-)?self(?=/)|^/dev(?=/fd/)", self._proc, text)
        return self.descriptor(folder) / text
