"""Keeps one job of all ranks under SEQSYNC_SPLIT, by which the run survives a daemon's restart.

Note [Restarts of a daemon]
Between two turns, a daemon has nothing that the ranks could not give it again. A thread of each
rank owns the run's job, and asks several times a second whether a daemon wants to stop. Then:

1. The threads vote until no rank has a hold (_holds.py). New holds are delayed, but not refused,
   since one group may wait inside its turn for the gradients of another.
2. They tell the daemon, which now stops. The scripts go on until they need a hold.
3. They form the run's job again, and in it agree on the other jobs to reopen.

A crash leads straight to the third stage. A rank that waits for the others at the start of a call
then repeats that meeting. Inside a turn, it raises.
"""

from __future__ import annotations

import contextlib
import ctypes
import io
import itertools
import json
import logging
import math
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

from seqsync import _c, _session, _waits
from seqsync._holds import gate
from seqsync._session import Session
from seqsync.errors import Error

POLL_SECONDS = 0.2
_RETRY_SECONDS = 0.02  # between two votes, and at first between two attempts to connect
_SERVICE_SECONDS = 120.0  # for a shared daemon to come back; a silent node gets as long
_PRIVATE_SECONDS = 60.0
_EXIT_SECONDS = 5.0
_LOCK_SECONDS = 0.2  # between two looks at whether the job still runs
_VOTE = 255  # what the run's thread brings to a meeting

on_poll: list[Callable[[Session], None]] = []
summed_bytes = 0

_log = logging.getLogger("seqsync")
_run: _RunJob | None = None


def start(owner: str) -> Session:
    """Opens the run's job, unless it is open. Collective. `owner` names the model in messages."""
    global _run
    if _run and (_run.session.rank, _run.session.world_size) == _session.launched_ranks():
        return _run.session
    _stop()
    _run = _RunJob(owner)
    return _run.session


def usable_job(ranks: int) -> int:
    """Returns the number on which the `ranks` have agreed as their job formed, or else 0."""
    is_usable = _run and _run.session.world_size == ranks and not _run.is_asked_to_pause
    return _run.number if _run and is_usable else 0


@contextlib.contextmanager
def borrowed(number: int) -> Iterator[Session]:
    """Keeps the run's thread off the job with `number`. It raises only if that job has ended."""
    while (run := _run) and run.number == number:
        if run.session.lock.acquire(timeout=_LOCK_SECONDS):
            try:
                if run.number == number:
                    yield run.session
                    return
            finally:
                run.session.lock.release()
    raise Error("the run's job has ended", "JOB_FAILED")


def meet(session: Session, value: int) -> bytes:
    """Returns each rank's `value`, once all have `borrowed` the job. Collective.

    On some ranks, the run's thread may have come first with a vote. It then gives way.
    """
    while _VOTE in (values := _gather_byte(session, value)):
        pass
    return values


def _gather_byte(session: Session, value: int) -> bytes:
    return _gather_bytes(session, bytes([value]), [1] * session.world_size)


def _gather_bytes(session: Session, data: bytes, sizes: list[int]) -> bytes:
    result = ctypes.create_string_buffer(sum(sizes))
    counts = (ctypes.c_int64 * len(sizes))(*sizes)
    session.call("all_gather", session, None, data, result, counts, None, _c.U8)
    return result.raw


def local_ranks() -> int:
    """Returns the number of ranks on this node."""
    return _run.nodes.count(_run.nodes[_run.session.rank]) if _run else 1


def node_size() -> int:
    """Returns the size of the largest equal blocks of ranks within nodes, or 0 before `start`."""
    nodes = _run.nodes if _run else []
    return math.gcd(*(len(list(block)) for _, block in itertools.groupby(nodes)))


def _is_asked_to_pause(session: Session, is_paused: bool = False) -> bool:
    is_asked = ctypes.c_int32()
    session.call("pause_poll", session, is_paused, ctypes.byref(is_asked))
    return bool(is_asked.value)


class _RunJob:
    """Holds the job and its thread. See Note [Restarts of a daemon]."""

    def __init__(self, owner: str) -> None:
        _, size = _session.launched_ranks()
        session = Session("run", owner=owner, cp_size=size, before_register=_is_asked_to_pause)
        session.ledger.close()  # its waits are no part of a deadlock of the script
        self.session = session
        self.nodes = self._gather_numbers(session.query("session_node", session))  # of each rank
        self.number = self._agree_on_number()  # 0 once the job has ended
        self.is_asked_to_pause = False
        limit = _SERVICE_SECONDS if session.is_on_shared_daemon else _PRIVATE_SECONDS
        self._timeout = min(limit, session.step_timeout)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="seqsync-run", daemon=True)
        gate.open(self._timeout)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self.session.interrupt()
        self._thread.join(_EXIT_SECONDS)

    def _run(self) -> None:
        try:
            while self._may_come_back(cause := self._follow()):
                gate.close(cause)
                self._say(f"waits for a daemon to come back ({str(cause).partition('; ')[0]})")
                if not self._reconnect(cause):
                    return
                gate.open(self._timeout, has_restarted=True)
                self._say("goes on with the restarted daemon")
        finally:
            gate.open(0)  # the script gets its error from its own job

    def _say(self, text: str) -> None:
        if self.session.rank == 0:
            _log.warning("seqsync: the run %s", text)

    def _may_come_back(self, cause: Error) -> bool:
        session = self.session
        if session.closed or cause.code not in _c.DAEMON_LOSSES:
            return False
        # A private daemon stops in good order only at the end of its launch.
        return session.is_on_shared_daemon or (cause.code != "SHUTDOWN" and session.has_supervisor)

    def _follow(self) -> Error:
        """Polls the daemon until the job ends, and returns the cause."""
        session = self.session
        is_paused = False
        try:
            while True:
                is_asked = self.is_asked_to_pause = _is_asked_to_pause(session, is_paused)
                if is_asked and not is_paused:
                    is_paused = self._vote()
                self._report()
                self._stopped.wait(_RETRY_SECONDS if is_asked else POLL_SECONDS)
        except Error as error:
            self.number = 0
            self.is_asked_to_pause = False
            return error

    def _report(self) -> None:
        for report in on_poll:
            report(self.session)

    def _vote(self) -> bool:
        """Returns whether no rank has a hold, and then leaves the gate closed. Collective."""
        with self.session.lock:
            # No gate is closed while a rank's thread is late, or another has borrowed the job.
            if set(_gather_byte(self.session, _VOTE)) != {_VOTE}:
                return False
            are_all_idle = all(self._gather_numbers(gate.close_if_unused()))
        if not are_all_idle:
            gate.delay()
        return are_all_idle

    def _reconnect(self, cause: Error) -> bool:
        """Tries for as long as the script runs. Its own wait at the gate has the deadline."""
        seconds = _RETRY_SECONDS
        while not self._stopped.wait(seconds) and self._may_come_back(cause):
            with contextlib.suppress(Error):
                self.session.reconnect()
                self._report()  # so that the new daemon knows the other jobs as the run's
                return self._reconnect_other_jobs()
            seconds = min(2 * seconds, POLL_SECONDS)
        return False

    def _reconnect_other_jobs(self) -> bool:
        """Reopens the jobs that have needed the lost daemon. Collective."""
        sessions = _session.reconnectable()
        names = set().union(*self._gather([x.name for x in sessions if x.has_lost_daemon()]))
        lost = sorted((x for x in sessions if x.name in names), key=lambda x: x.name)
        if not all(self._gather_numbers(gate.wait_until_unused(lost))):
            return False
        by_rank = self._gather({x.name: x.ledger.tally() for x in lost if not x.closed})
        for session in lost:
            tallies = [_waits.Tally(*x[session.name]) for x in by_rank if session.name in x]
            if len(tallies) < session.world_size:  # a turn has failed, or a model was dropped
                session.interrupt()
                continue
            session.ledger.forget_unfinished(tallies)
            with contextlib.suppress(Error):  # its next use raises that error
                session.reconnect(lambda: self.session.call("collective_check", self.session))
        self.number = self._agree_on_number()  # which fails if a daemon was lost again
        return True

    def _agree_on_number(self) -> int:
        return 1 + self._gather_numbers(int.from_bytes(os.urandom(4), "little"))[0]

    def _gather_numbers(self, number: int) -> list[int]:
        data = self._gather_parts(number.to_bytes(4, "little"), [4] * self.session.world_size)
        return [int.from_bytes(each, "little") for each in data]

    def _gather(self, value: object) -> list[Any]:
        data = json.dumps(value).encode()
        return list(map(json.loads, self._gather_parts(data, self._gather_numbers(len(data)))))

    def _gather_parts(self, data: bytes, sizes: list[int]) -> list[bytes]:
        return list(map(io.BytesIO(_gather_bytes(self.session, data, sizes)).read, sizes))


def _stop() -> None:
    global _run
    if _run:
        _run.stop()
    _run = None


def _after_fork() -> None:
    global _run
    _run = None


_session.after_exit.append(_stop)
os.register_at_fork(after_in_child=_after_fork)
