"""Stores for the ranks of one host, which open no port and which no other user can reach.

Such a store is a file in memory. Rank 0 hands its descriptor out over an abstract Unix socket.
That reaches as far as the loopback interface, leaves nothing behind, and tells each side the user
of the other.

    path = serve(name)      # on rank 0
    path = fetch(name)      # on the others
    store = LocalStore(path)
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import socket
import struct
import threading
from collections.abc import Iterator
from typing import IO

from seqsync.errors import Error

_CREDENTIALS = struct.Struct("iII")  # the process, the user and the group
_MFD_CLOEXEC = 1  # Some builds of Python lack os.memfd_create().

_lock = threading.Lock()
_served: dict[str, int] = {}  # the files' descriptors, by name
_fetched: dict[int, int] = {}  # the same by inode. None is closed, since a store reopens its path.
_listeners: list[socket.socket] = []


def is_own_user(connection: socket.socket) -> bool:
    """Returns whether this process's user is at the other end of a Unix socket."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    user: int = _CREDENTIALS.unpack(credentials)[1]
    return user == os.geteuid()


def serve(name: str) -> str:
    """Returns the path of a file that `fetch(name)` finds until this process ends.

    Raises `OSError` with EADDRINUSE if another process serves that name.
    """
    with _lock:
        if name not in _served:
            listener = socket.create_server(_address(name), family=socket.AF_UNIX)
            _listeners.append(listener)
            file = ctypes.CDLL(None, use_errno=True).memfd_create(b"seqsync-store", _MFD_CLOEXEC)
            if file < 0:
                raise OSError(ctypes.get_errno(), "cannot create a file in memory")
            _served[name] = file
            threading.Thread(
                target=_hand_out, args=(listener, file), name="seqsync-store", daemon=True
            ).start()
        return _path(_served[name])


def fetch(name: str, timeout: float) -> str | None:
    """Returns a path of the file that another process serves as `name`, or None if none does."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(timeout)
        try:
            connection.connect(_address(name))
            if not is_own_user(connection):
                raise Error(
                    f"a process of another user serves the store {name} on "
                    f"{socket.gethostname()}; choose another MASTER_PORT",
                    "NOT_PERMITTED",
                )
            files = socket.recv_fds(connection, 1, 1)[1]
        except (ConnectionError, BlockingIOError, TimeoutError):
            return None
    if not files:  # The server is ending.
        return None
    os.set_inheritable(files[0], False)
    kept = _fetched.setdefault(os.fstat(files[0]).st_ino, files[0])
    if kept != files[0]:
        os.close(files[0])
    return _path(kept)


def _address(name: str) -> str:
    return f"\0seqsync/{os.geteuid()}/{name}"


def _path(file: int) -> str:
    return f"/proc/self/fd/{file}"


def _hand_out(listener: socket.socket, file: int) -> None:
    while True:
        with listener.accept()[0] as connection, contextlib.suppress(OSError):
            if is_own_user(connection):
                socket.send_fds(connection, [b"."], [file])


class LocalStore:
    """Keeps texts in the file at `path`.

    PyTorch's `FileStore` appends each new value, and waiting ranks set theirs twice a second.
    """

    def __init__(self, path: str) -> None:
        self._path = path

    def set(self, key: str, value: str) -> None:
        with self._locked() as (file, values):
            text = json.dumps(values | {key: value})
            # One write replaces all, so a rank that is killed leaves a whole text.
            os.pwrite(file.fileno(), text.ljust(file.tell()).encode(), 0)

    def get(self, key: str) -> bytes:
        with self._locked() as (_, values):
            return values[key].encode()

    def check(self, keys: list[str]) -> bool:
        with self._locked() as (_, values):
            return all(key in values for key in keys)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[tuple[IO[bytes], dict[str, str]]]:
        with open(self._path, "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield file, json.loads(file.read() or "{}")
            finally:  # A child that was forked meanwhile would keep the lock.
                fcntl.flock(file, fcntl.LOCK_UN)


def _after_fork() -> None:
    """A child must not keep its parent's names in use."""
    global _lock
    _lock = threading.Lock()
    _served.clear()
    while _listeners:
        _listeners.pop().close()


os.register_at_fork(after_in_child=_after_fork)
