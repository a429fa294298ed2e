"""Finds the rank for which the others wait in a collective of NCCL or Gloo."""

from __future__ import annotations

import dataclasses
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from seqsync import _c
from seqsync._holds import gate
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._transport.gpu_threads import use_device
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.host import HostTransport
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.memory import has_passed
from seqsync.torch._transport.ranges import ranged

POLL_SECONDS = 0.25
GRACE_SECONDS = 10  # for a collective to end, after the job has failed
_MARKS_MAX = 4096


@dataclasses.dataclass
class _Progress:
    """The collectives of one communicator, which end in their order."""

    started: int = 0  # the number of the latest
    end: tuple[int, Any] = 0, None  # the latest that was waited for, and an event after it
    ended: int = 0  # the latest whose end the device is known to have passed

    def is_idle(self) -> bool:
        number, event = self.end
        if number > self.ended and has_passed(event):
            self.ended = number
        return self.ended == self.started


class Watch:
    """Numbers the collectives of some ranks, on all their communicators, and follows them.

    Only the device knows when it reaches a collective, and a host that waits for the device cannot
    call the daemon. So a thread does, in a job of its own: it enters a barrier whenever its device
    has reached a collective that some rank had not reached at the last one. The daemon names the
    rank that is missing.

    Once all GPUs have reached the same collective, the threads go on meeting until it has ended on
    all. So a rank learns when it may exit, whatever the scripts of the others do.
    """

    def __init__(self, device: torch.device, session: Session) -> None:
        self.device = device
        self._session = session
        self.started = 0  # collectives
        self.failure: Error | None = None
        self.has_finished = False  # whether the script and all its collectives have ended well
        # Collective n has the mark 2n once the device reaches it, and 2n + 1 once it is enqueued.
        self._marks: deque[tuple[int, Any]] = deque(maxlen=_MARKS_MAX)
        self._progress: dict[object, _Progress] = {}  # of each communicator
        self._least = 0  # the mark that all ranks had reached at the last barrier
        self._is_ending = False  # whether none was further then, and some GPU was still busy
        self._ended = 0  # the collectives that have ended on all GPUs
        if gate.expects_restart():
            session.on_reconnect = self._begin_again
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="seqsync-watch", daemon=True)
        self._thread.start()
        session.on_exit = self._close

    def _mark(self) -> Any:
        if self.device.type != "cuda":
            return None
        return torch.cuda.current_stream(self.device.index).record_event()

    @ranged("exchange")
    def start(self, communicator: object, launch: Callable[[], Any]) -> Callable[[], None]:
        """Starts a collective. The result makes the current stream wait for it, and on a CPU the
        caller. Until then, it holds `launch` and so the tensors.

        All ranks call this equally often. `launch` returns None on one that has nothing to do.
        """
        self._check()
        progress = self._progress.setdefault(communicator, _Progress())
        self.started = progress.started = number = self.started + 1
        self._marks.append((2 * number, self._mark()))
        work = launch()
        self._marks.append((2 * number + 1, None))

        def wait(_: object = launch) -> None:
            if self.device.type == "cpu":
                self._wait_on_host(work)
            elif work is not None:
                work.wait()
            progress.end = max(progress.end, (number, self._mark()), key=lambda end: end[0])

        return wait

    @ranged("wait")
    def _wait_on_host(self, work: Any) -> None:
        done = threading.Event()
        work.get_future().add_done_callback(lambda _: done.set())
        while not done.wait(POLL_SECONDS):
            self._check()
        try:
            work.wait()
        except RuntimeError as error:
            self._thread.join(GRACE_SECONDS)  # the daemon knows which rank is lost
            self._check()
            raise Error(f"in a device collective: {error}", "WORKER_LOST") from error

    def _check(self) -> None:
        if self.failure:
            raise Error(str(self.failure), self.failure.code)

    def _watch(self) -> None:
        use_device(self.device)
        try:
            self._follow()
        except Error as error:
            text = str(error).partition("; make the same")[0]
            if error.code == "TIMEOUT":
                text += "; that rank or its device hangs, or needs a longer SEQSYNC_STEP_TIMEOUT"
            self.failure = Error(f"in a device collective: {text}", error.code)
        if self.device.type == "cuda" and not self._drain(GRACE_SECONDS / 10):
            logging.getLogger("seqsync").critical("seqsync: %s", self.failure)
            if not self._drain(GRACE_SECONDS):  # no exception reaches a thread that waits for CUDA
                os._exit(1)

    def _follow(self) -> None:
        group = Group(HostTransport(Job(self._session)))
        reached = 0
        while not self._stop.wait(POLL_SECONDS):
            while self._marks and has_passed(self._marks[0][1]):
                reached = self._marks.popleft()[0]
            try:
                with self._session.lock:
                    if reached > self._least or self._is_ending:
                        self._meet(group, reached)
                    elif not self._is_idle():
                        self._session.call("collective_check", self._session)
            except Error as error:
                if not (error.code in _c.DAEMON_LOSSES and gate.expects_restart()):
                    raise

    def _meet(self, group: Group, reached: int) -> None:
        is_busy = self.device.type == "cuda" and not self._is_idle()
        marks, are_busy = zip(*group.numbers(reached, is_busy), strict=True)
        self._least = min(marks)
        self._is_ending = any(are_busy) and self._least == max(marks)
        if not any(are_busy):
            self._ended = self._least // 2

    def _begin_again(self) -> None:
        """The last barrier before a daemon's restart may have ended on only some ranks."""
        self._least = 0

    def _is_idle(self) -> bool:
        return all(each.is_idle() for each in list(self._progress.values()))

    def position(self) -> tuple[int, int] | None:
        """Returns what changes as the device passes collectives, or None if all have ended."""
        return None if self._is_idle() else (self.started, len(self._marks))

    def _drain(self, seconds: float) -> bool:
        """Whether all collectives end within `seconds`, or this watch is closed."""
        return self._wait_until(self._is_idle, seconds)

    def _wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while not (condition() or self._stop.wait(0.01)):
            if time.monotonic() > deadline:
                return False
        return True

    def _is_unneeded(self) -> bool:
        """NCCL's threads may still be sending to a slower GPU after this one has finished."""
        is_needed = self.device.type == "cuda" and self._ended < self.started and not self.failure
        return self._is_idle() and not is_needed

    def abandon(self) -> None:
        """Stops watching, since the communicators are aborted. Later collectives raise."""
        self.failure = self.failure or Error("the communicators are aborted", "WORKER_LOST")
        self._stop.set()

    def _close(self, is_orderly: bool) -> None:
        """At exit. The host may be ahead of its device, whose collectives other ranks need."""
        has_waited = all(each.end[0] == each.started for each in self._progress.values())
        if is_orderly and has_waited and not self.failure:
            self._wait_until(self._is_unneeded, self._session.step_timeout)
        self._stop.set()
        self._session.interrupt()
        self._thread.join(GRACE_SECONDS)
        self.has_finished = is_orderly and self._is_idle()
