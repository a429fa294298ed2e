"""A process group of torch.distributed for the ranks of a job, and a watch on its collectives."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from seqsync import _launch
from seqsync._session import Session
from seqsync.errors import Error, warn
from seqsync.torch import _compat
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.host import HostTransport
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.ranges import ranged

POLL_SECONDS = 0.25
GRACE_SECONDS = 10  # for a collective to end, after the job has failed
_MARKS_MAX = 4096
_LOOPBACK = "127.0.0.1"

_open: dict[tuple[Any, ...], Communicator | None] = {}


class Communicator:
    """All jobs of the same ranks share one, so that their collectives have one order.

    Only the device knows when it reaches a collective, and a host that waits for the device cannot
    call the daemon. So a thread does, in a job of its own: it enters a barrier whenever its device
    has reached a collective that some rank had not reached at the last one. The daemon names the
    rank that is missing.
    """

    def __init__(self, backend: Any, device: torch.device, session: Session, is_own: bool) -> None:
        self.backend = backend
        self.device = device
        self._session = session
        self.started = 0  # collectives
        self.holder: object | None = None  # may start buckets without an agreement of all ranks
        self.failure: Error | None = None
        # Collective n has the mark 2n once the device reaches it, and 2n + 1 once it is enqueued.
        self._marks: deque[tuple[int, Any]] = deque(maxlen=_MARKS_MAX)
        self._end: tuple[int, Any] = 0, None  # after the latest that was waited for
        self._ended = 0  # the latest whose end the device is known to have passed
        self._is_own = is_own
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="seqsync-watch", daemon=True)
        self._thread.start()
        session.on_exit = self._close

    def _mark(self) -> Any:
        is_cuda = self.device.type == "cuda"
        return torch.cuda.current_stream(self.device).record_event() if is_cuda else None

    @ranged("exchange")
    def start(self, name: str, *arguments: Any) -> Callable[[], None]:
        """Starts a collective. The result makes the current stream wait for it, and on a CPU the
        caller. Until then, it holds the tensors."""
        self._check()
        self.started = number = self.started + 1
        self._marks.append((2 * number, self._mark()))
        work = getattr(self.backend, name)(*arguments)
        self._marks.append((2 * number + 1, None))

        def wait(_: Any = arguments) -> None:
            if self.device.type == "cpu":
                self._wait_on_host(work)
            else:
                work.wait()
            self._end = max(self._end, (number, self._mark()), key=lambda end: end[0])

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
        if self.device.type == "cuda":
            torch.cuda.set_device(self.device)  # or a query would create a context on GPU 0
        group = Group(HostTransport(Job(self._session)))
        reached = 0
        least = 0
        try:
            while not self._stop.wait(POLL_SECONDS):
                while self._marks and _has_passed(self._marks[0][1]):
                    reached = self._marks.popleft()[0]
                if reached > least:
                    least = min(group.numbers(reached))[0]
                elif not self._is_idle():
                    self._session.call("collective_check", self._session)
        except Error as error:
            text = str(error).partition("; make the same")[0]
            if error.code == "TIMEOUT":
                text += "; that rank or its device hangs, or needs a longer SEQSYNC_STEP_TIMEOUT"
            self.failure = Error(f"in a device collective: {text}", error.code)
        if self.device.type == "cuda" and not self._drain(GRACE_SECONDS / 10):
            logging.getLogger("seqsync").critical("seqsync: %s", self.failure)
            if not self._drain(GRACE_SECONDS):  # no exception reaches a thread that waits for CUDA
                os._exit(1)

    def _is_idle(self) -> bool:
        number, event = self._end
        if number > self._ended and _has_passed(event):
            self._ended = number
        return self._ended == self.started

    def _drain(self, seconds: float) -> bool:
        """Whether all collectives end within `seconds`, or this communicator is closed."""
        deadline = time.monotonic() + seconds
        while not (self._is_idle() or self._stop.wait(0.01)):
            if time.monotonic() > deadline:
                return False
        return True

    def _close(self, is_orderly: bool) -> None:
        """At exit. The host may be ahead of its device, whose collectives other ranks need."""
        if is_orderly and self._end[0] == self.started and not self.failure:
            self._drain(self._session.step_timeout)
        self._stop.set()
        self._session.interrupt()
        self._thread.join(GRACE_SECONDS)
        if self._is_own and self.device.type == "cuda" and is_orderly and self._is_idle():
            _compat.shut_down(self.backend)


def _has_passed(event: Any) -> bool:
    try:
        return event is None or bool(event.query())
    except RuntimeError:  # as while another thread captures a CUDA graph
        return False


def connect(group: Group, job: Job, device: torch.device, given: Any) -> Communicator | None:
    """None if the ranks cannot have one. `group` is that of the daemon's transport. Collective."""
    first = group.transport.first_rank
    key = os.getpid(), device.type, first, group.size, given
    if key not in _open:
        if reason := _why_not(group, job, device):
            _open[key] = None
            warn(f"{reason}, so tensors are staged through host memory")
            return None
        session = Session(
            f"{device.type}{len(_open) if given else ''}.ranks{first}-{first + group.size - 1}",
            owner="a device collective",
            cp_size=job.session.cp_size,
            first_rank=first,
        )
        session.ledger.close()  # its waits are no part of a deadlock of the script
        _open[key] = Communicator(given or _backend(group, job, device), device, session, not given)
    return _open[key]


def _why_not(group: Group, job: Job, device: torch.device) -> str | None:
    if device.type == "cpu":
        return None
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")  # for PyTorch 2.4, which has no UUID
    properties = torch.cuda.get_device_properties(device)
    mine = str(getattr(properties, "uuid", (job.node, visible, device.index)))
    gpus = group.objects(mine)
    first = group.transport.first_rank
    for rank, gpu in enumerate(gpus):
        if (other := gpus.index(gpu)) < rank:
            return (
                f"ranks {first + other} and {first + rank} share a GPU; give each its own with "
                'torch.cuda.set_device(int(os.environ["LOCAL_RANK"])) before the model is moved. '
                "NCCL cannot serve them"
            )
    return None if dist.is_nccl_available() else "this build of PyTorch has no NCCL"


def _backend(group: Group, job: Job, device: torch.device) -> Any:
    """It is unknown to torch.distributed, whose state the script and its framework own."""
    timeout = timedelta(seconds=job.session.step_timeout + 6 * GRACE_SECONDS)  # ours comes first
    store = None
    mine = None
    if group.rank == 0:
        store = TCPStore(_LOOPBACK, 0, None, True, timeout, wait_for_workers=False)
        mine = job.node, socket.gethostname(), _launch.own_address(), store.port
    node, name, address, port = group.objects(mine)[0]
    is_here = node == job.node or (not address and name == socket.gethostname())
    store = store or TCPStore(_LOOPBACK if is_here else address or name, port, None, False, timeout)
    if device.type == "cpu":
        return dist.ProcessGroupGloo(store, group.rank, group.size, timeout)
    with torch.cuda.device(device):
        return _compat.nccl_group(store, group.rank, group.size, timeout, device)
