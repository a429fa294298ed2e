"""Keeps a restart of a daemon and this process's use of its jobs apart.

A split call acquires a `Hold` for its turns, and waits there while a daemon restarts.

See Note [Restarts of a daemon] in _run_job.py, whose thread opens and closes the gate.
"""

from __future__ import annotations

import enum
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import Error

_DRAIN_SECONDS_MAX = 3600.0  # the limit of the daemon's [timeouts] drain
_DELAY_SECONDS = 0.5  # the shortest wait of a new hold while the ranks look for a moment to pause


class _Passage(enum.Enum):
    OPEN = enum.auto()
    DELAYED = enum.auto()  # a daemon wants to stop, but another rank may still need this one
    CLOSED = enum.auto()


class Hold:
    """Says that this rank uses the jobs that `sessions` returns, so that no daemon stops."""

    def __init__(self, sessions: Callable[[], Iterable[Session]]) -> None:
        self.sessions = sessions
        self._restarts = 0  # that had ended when it was acquired

    def acquire(self) -> None:
        if self not in gate.holds:
            self._restarts = gate.enter(self)

    def release(self) -> None:
        if self in gate.holds:
            gate.leave(self)

    def wait_for_restart(self, error: BaseException) -> bool:
        """Returns True once the jobs are open again, if `error` is the loss of a daemon."""
        if not (isinstance(error, Error) and error.code in _c.DAEMON_LOSSES):
            return False
        self.release()
        is_back = gate.wait_for_restart(self._restarts, error)
        self.acquire()
        return is_back


class Gate:
    """Knows the holds of this process, and whether a new one must wait."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.holds: set[Hold] = set()
        self._changed = threading.Condition()
        self._passage = _Passage.OPEN
        self._cause: Error | None = None  # for which it is closed
        self._timeout = 0.0  # for a daemon to come back; 0 while nothing would reopen the jobs
        self._lost_at = 0.0
        self._delays = 0
        self._restarts = 0

    # For the threads that use jobs

    def enter(self, hold: Hold) -> int:
        """Returns the number of restarts so far."""
        with self._changed:
            if not self.holds:  # or else the daemon waits for this process anyway
                self._wait_for_passage()
            self.holds.add(hold)
            return self._restarts

    def _wait_for_passage(self) -> None:
        if self._passage is not _Passage.OPEN:
            # Nothing says whether the other ranks are about to end their turns, or wait for this
            # one. So most delays are short, and a few are long: 1, 2, 1, 4, 1, 2, 1, 8 and so on.
            self._delays += 1
            seconds = min(_DELAY_SECONDS * (self._delays & -self._delays), self._timeout / 2)
            self._changed.wait_for(lambda: self._passage is _Passage.OPEN, seconds)
        # The daemon may still wait for other runs. The time for its return counts from its end.
        self._changed.wait_for(lambda: self.is_passable() or self._cause, _DRAIN_SECONDS_MAX)
        self._wait_until(self.is_passable)

    def is_passable(self) -> bool:
        return self._passage is not _Passage.CLOSED

    def leave(self, hold: Hold) -> None:
        with self._changed:
            self.holds.discard(hold)
            self._changed.notify_all()

    def expects_restart(self) -> bool:
        """Returns whether a job that has lost its daemon may still be reopened in time."""
        if self._cause:
            return time.monotonic() < self._lost_at + self._timeout
        return self._timeout > 0

    def wait_for_restart(self, earlier: int, cause: Error) -> bool:
        """Waits for one more restart than the `earlier` ones. Returns False if none can come."""
        with self._changed:
            self._wait_until(lambda: self._restarts > earlier or not self._timeout, cause)
            return self._restarts > earlier

    def _wait_until(self, is_done: Callable[[], bool], cause: Error | None = None) -> None:
        if self._changed.wait_for(is_done, self._timeout):
            return
        cause = self._cause or cause or Error("SHUTDOWN: a daemon is stopping", "SHUTDOWN")
        raise Error(
            f"{str(cause).partition('; ')[0]}, and the run has not formed again within "
            f"{self._timeout:.0f} s. Either a daemon has not come back, which `seqctl nodes` "
            "shows, or a rank has ended, which the launcher's log shows",
            cause.code,
        )

    # For the thread that follows the daemons

    def open(self, timeout: float, has_restarted: bool = False) -> None:
        """`timeout` is for later restarts. With 0, no hold waits for one any longer."""
        with self._changed:
            self._timeout = timeout
            self._restarts += has_restarted
            self._delays = 0
            self._cause = None
            self._set(_Passage.OPEN)

    def delay(self) -> None:
        self._set(_Passage.DELAYED)

    def close(self, cause: Error) -> None:
        self._lost_at = time.monotonic()
        self._cause = cause
        self._set(_Passage.CLOSED)

    def close_if_unused(self) -> bool:
        with self._changed:
            self._set(_Passage.DELAYED if self.holds else _Passage.CLOSED)
            return not self.holds

    def wait_until_unused(self, sessions: Collection[Session]) -> bool:
        """Waits until no hold has one of `sessions`, as follows from their next error."""

        def are_unused() -> bool:
            return not any(x in sessions for hold in self.holds for x in hold.sessions())

        with self._changed:
            return self._changed.wait_for(are_unused, self._timeout)

    def _set(self, passage: _Passage) -> None:
        with self._changed:
            self._passage = passage
            self._changed.notify_all()


gate = Gate()
os.register_at_fork(after_in_child=gate.reset)
