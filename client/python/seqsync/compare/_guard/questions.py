"""Lets the Python processes of a run ask the guard before a change, if they lack the filter.

Each question has its own connection to a Unix socket, so threads and forks share no state. The
socket is abstract, since the temporary folder may have too long a path, or allow no sockets.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import socket
import struct
from pathlib import Path
from typing import NamedTuple, cast

from seqsync.compare._guard.changes import Action, Change

_MESSAGE_BYTES_MAX = 1 << 16
_ANSWER_SECONDS = 3600  # A refused process gets no answer, and is ended once any save is complete.
_ALLOWED = b"y"
_CREDENTIALS = struct.Struct("iII")


class ChangeQuestion(NamedTuple):
    connection: socket.socket
    pid: int
    changes: list[Change]


def ask(name: str, changes: list[Change]) -> None:
    """Returns once the guard at the socket `name` has allowed the changes, or raises OSError."""
    message = json.dumps([os.getpid(), [(action.name, str(path)) for action, path in changes]])
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        # With Python's own timeout, `connect` would fail at once while the guard's queue is full.
        connection.setblocking(True)
        limit = struct.pack("ll", _ANSWER_SECONDS, 0)
        for option in socket.SO_SNDTIMEO, socket.SO_RCVTIMEO:
            connection.setsockopt(socket.SOL_SOCKET, option, limit)
        connection.connect(f"\0{name}")
        connection.sendall(message.encode())
        if connection.recv(1) != _ALLOWED:
            raise PermissionError("seqsync-compare has not allowed this change to a file")


class QuestionServer:
    """Receives the questions of one run. A process waits until its question is allowed."""

    def __init__(self) -> None:
        self.name = f"seqsync-compare-{os.urandom(8).hex()}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.bind(f"\0{self.name}")
        self._socket.listen()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._socket, selectors.EVENT_READ)

    def next_question(self, seconds: float) -> ChangeQuestion | None:
        for key, _ in self._selector.select(seconds):
            connection = cast(socket.socket, key.fileobj)
            if connection is self._socket:
                with contextlib.suppress(OSError):  # Without a free descriptor, it stays queued.
                    self._selector.register(self._socket.accept()[0], selectors.EVENT_READ)
                continue
            try:
                return _receive(connection)
            except (OSError, ValueError):  # The process has been killed.
                self._drop(connection)
        return None

    def allow(self, question: ChangeQuestion) -> None:
        with contextlib.suppress(OSError):  # The process has been killed.
            question.connection.sendall(_ALLOWED)
        self._drop(question.connection)

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            self._drop(cast(socket.socket, key.fileobj))
        self._selector.close()

    def _drop(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        connection.close()


def _receive(connection: socket.socket) -> ChangeQuestion:
    message = connection.recv(_MESSAGE_BYTES_MAX)
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(credentials)
    if user != os.geteuid():  # Any user can connect, but must not have the guard touch a file.
        return ChangeQuestion(connection, 0, [])
    pid, pairs = json.loads(message)
    changes = [Change(Action[action], Path(path)) for action, path in pairs]
    return ChangeQuestion(connection, pid, changes)
