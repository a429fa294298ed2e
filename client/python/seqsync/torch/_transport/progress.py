"""Asynchronous operations of the torch.distributed backend: their queues and progress thread."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import dataclasses
import heapq
import itertools
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from seqsync import _c, _waits
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._internals import compat

# Sends and receives have slots of their own, so that neither can keep the other from starting.
_SLOTS = {
    "collective": _c.COLLECTIVES_MAX,
    "send": _c.TRANSFERS_MAX // 2,
    "receive": _c.TRANSFERS_MAX // 2,
}
_SLOTS_PER_CHANNEL = 4
_PENDING_MAX = 65536
_SLEEP_MS = 50
_TICK_SECONDS = 0.1
_RAISE = "raise the timeout of the process group or, if it has none, SEQSYNC_STEP_TIMEOUT"


@dataclasses.dataclass(eq=False)
class Operation:
    """One call of `seqsync_<name>_begin`. Tensors among its arguments are passed by address."""

    name: str
    arguments: tuple[Any, ...]
    channel: tuple[str, int, int]  # kind of slot, tag, peer; a channel starts in order
    finish: Callable[[], None] | None = None
    members: Sequence[int] = ()  # of a collective's group


class Work(dist.Work):
    """The handle of one or more operations."""

    def __init__(self, progress: AsyncSession, tensors: list[torch.Tensor], timeout: float) -> None:
        super().__init__()
        self.remaining = 0
        self.operation = ""  # the last one, and what it needs of other ranks
        self.need: _waits.Need | None = None
        self.seconds = timeout
        # The grace period lets a daemon with the same timeout name the late rank first.
        self.deadline = time.monotonic() + timeout + min(timeout / 10, 5)
        self._progress = progress
        self._tensors = tensors
        self._done = threading.Event()
        self._error: Error | None = None
        self._future: torch.futures.Future[Any] | None = None

    def complete(self, error: Error | None = None) -> None:
        """Called once, with the session's lock held."""
        self._error = error
        self._done.set()
        if self._future is not None:
            # A callback of the future may wait for another operation, so it gets its own thread.
            self._progress.spawn(self._resolve)

    def _resolve(self) -> None:
        assert self._future is not None
        with self.on_device():  # for the callbacks, such as a communication hook of DDP
            if self._error:
                self._future.set_exception(self._error)
            else:
                self._future.set_result(self._tensors)

    def on_device(self) -> contextlib.AbstractContextManager[object]:
        """Selects the GPU of the tensors. A new thread has GPU 0, and would get a context there."""
        gpus = [x.device for x in self._tensors if x.is_cuda]
        return torch.cuda.device(gpus[0]) if gpus else contextlib.nullcontext()

    def wait(self, timeout: timedelta | None = None) -> bool:
        # The progress thread reports the deadline; this limit applies if that thread is held up.
        limit = min(self.deadline + 5 - time.monotonic(), threading.TIMEOUT_MAX)
        own = timeout.total_seconds() if timeout else limit
        try:
            # A wait with its own timeout ends without the other ranks.
            done = self._block(min(own, limit), self.need if own >= limit else None)
            if not done and own >= limit:
                raise Error(f"TIMEOUT: no result after {self.seconds:g} s; {_RAISE}", "TIMEOUT")
        except BaseException as cause:
            self._progress.fail(cause)
            raise
        if not done:
            text = f"the operation did not finish within {timeout}; raise the timeout of wait()"
            raise Error(f"TIMEOUT: {text}", "TIMEOUT")
        if self._error:
            raise type(self._error)(str(self._error), self._error.code)
        return True

    def _block(self, seconds: float, need: _waits.Need | None) -> bool:
        end = time.monotonic() + seconds
        if self._done.wait(min(seconds, _TICK_SECONDS)):
            return True
        wait = _waits.Wait(self._progress.ledger, need, self.operation)
        try:
            while not self._done.wait(min(end - time.monotonic(), _TICK_SECONDS)):
                if time.monotonic() >= end:
                    return False
                wait = wait.tick()
        finally:
            verdict = wait.end()
        if verdict and self._error:
            raise verdict
        return True

    def is_completed(self) -> bool:
        return self._done.is_set()

    def is_success(self) -> bool:
        return self._error is None

    def exception(self) -> Error | None:
        return self._error

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return self._tensors

    def get_future(self) -> torch.futures.Future[Any]:
        with self._progress.lock:
            if self._future is None:
                self._future = torch.futures.Future()
                if self._done.is_set():
                    self._resolve()
        if compat.in_backward():
            # DDP ends the backward pass by waiting for its futures in C++, where neither Ctrl-C nor
            # an Error gets through. This wait comes first.
            compat.after_backward(self.wait)
        return self._future


class AsyncSession(Session):
    """A session whose operations start when a slot is free and finish on a background thread."""

    def __init__(self, name: str, rank: int, size: int, store: Any, timeout: float | None) -> None:
        self._pid = os.getpid()
        self._failure: Error | None = None
        self._sleeping = threading.Lock()
        self._numbers = itertools.count()
        self._pending: dict[Operation, tuple[int, Work]] = {}
        self._channels: dict[tuple[str, int, int], deque[Operation]] = {}
        self._ready: dict[str, list[tuple[int, Operation]]] = {kind: [] for kind in _SLOTS}
        self._running: dict[Operation, ctypes.c_void_p] = {}
        self._free = dict(_SLOTS)
        self._threads: list[threading.Thread] = []
        super().__init__(name, rank=rank, world_size=size, store=store, timeout=timeout)
        _all.add(self)
        self.spawn(self._run)

    def spawn(self, target: Callable[[], None]) -> None:
        thread = threading.Thread(target=target, name="seqsync", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def submit(
        self, operations: Sequence[Operation], tensors: list[torch.Tensor], timeout: float
    ) -> Work:
        """Queues `operations`. `tensors` is the result of the returned handle."""
        if os.getpid() != self._pid:
            raise Error("a forked process cannot use the process group of its parent")
        work = Work(self, tensors, timeout)
        with self.lock:
            if self._failure:
                raise type(self._failure)(str(self._failure), self._failure.code)
            try:
                if len(self._pending) + len(operations) > _PENDING_MAX:
                    raise Error(f"more than {_PENDING_MAX} operations are pending", "NO_CAPACITY")
                work.remaining = len(operations)
                for operation in operations:
                    work.operation, work.need = self._enter(operation)
                    self._pending[operation] = next(self._numbers), work
                    channel = self._channels.setdefault(operation.channel, deque())
                    channel.append(operation)
                    if len(channel) <= _SLOTS_PER_CHANNEL:
                        self._make_ready(operation)
                self._start()
            except BaseException as cause:
                self.fail(cause)  # the next operation would be matched with the wrong one
                raise
            if not operations:
                work.complete()
        return work

    def _enter(self, operation: Operation) -> tuple[str, _waits.Need]:
        """Counts `operation`. Returns its name in torch.distributed, and what it waits for."""
        slot, tag, peer = operation.channel
        sender, receiver = (self.rank, peer) if slot == "send" else (peer, self.rank)
        kind = f"{tag}" if operation.members else f"{tag} {sender} {receiver}"
        need = _waits.Need(kind, self.ledger.enter(kind), operation.members or [peer])
        if len(operation.members) == self.world_size:
            self.ledger.collectives += 1
        return "recv" if slot == "receive" else operation.name, need

    def collectives(self, tag: int) -> list[Work]:
        """The unfinished collectives with `tag`."""
        with self.lock:
            return [self._pending[o][1] for o in self._channels.get(("collective", tag, 0), ())]

    def _make_ready(self, operation: Operation) -> None:
        heapq.heappush(self._ready[operation.channel[0]], (self._pending[operation][0], operation))

    def _start(self) -> None:
        """Gives free slots to the oldest operations."""
        for kind, ready in self._ready.items():
            while ready and self._free[kind]:
                operation = heapq.heappop(ready)[1]
                handle = ctypes.c_void_p()
                arguments = [
                    a.data_ptr() if isinstance(a, torch.Tensor) else a for a in operation.arguments
                ]
                if kind == "collective":
                    self.call("collective_tag", self, operation.channel[1])
                self.call(f"{operation.name}_begin", self, *arguments, ctypes.byref(handle))
                self._running[operation] = handle
                self._free[kind] -= 1

    def _finish(self, operation: Operation) -> None:
        self.call("collective_wait", self._running.pop(operation), None)
        if operation.finish:
            with self._pending[operation][1].on_device():
                operation.finish()
        self._free[operation.channel[0]] += 1
        channel = self._channels[operation.channel]
        channel.remove(operation)
        if len(channel) >= _SLOTS_PER_CHANNEL:
            self._make_ready(channel[_SLOTS_PER_CHANNEL - 1])
        if not channel:
            del self._channels[operation.channel]
        work = self._pending.pop(operation)[1]
        work.remaining -= 1
        if not work.remaining:
            work.complete()

    def _advance(self, idle: bool) -> None:
        if idle:
            self.call("collective_check", self)
        for operation, handle in list(self._running.items()):
            work = self._pending[operation][1]
            if self.query("collective_test", handle):
                self._finish(operation)
            elif time.monotonic() > work.deadline:
                raise Error(
                    f"TIMEOUT: rank {self.rank} waited {work.seconds:g} s for {operation.name}; "
                    f"check that all ranks call it, or {_RAISE}",
                    "TIMEOUT",
                )
        self._start()

    def _run(self) -> None:
        seen = 0
        try:
            while True:
                with self._sleeping:
                    if self._failure:
                        return
                    before = seen
                    seen = _c.function("collective_sleep")(self, seen, _SLEEP_MS)
                with self.lock:
                    if not self._failure:
                        self._advance(idle=seen == before)
        except Exception as cause:
            self.fail(cause)

    def _cancel(self, cause: BaseException) -> None:
        """Fails all pending and later operations, and lets the progress thread end."""
        with self.lock:
            if self._failure:
                return
            self._failure = (
                cause if isinstance(cause, Error) else Error(f"aborted: {cause!r}", "JOB_FAILED")
            )
            for work in {id(work): work for _, work in self._pending.values()}.values():
                work.complete(self._failure)
            for queue in (self._pending, self._channels, self._ready, self._running):
                queue.clear()

    def fail(self, cause: BaseException) -> None:
        """Ends the job on all ranks."""
        with self.lock:
            self._cancel(cause)
            self.abort(cause)

    def close(self) -> None:
        if os.getpid() == self._pid:
            self._cancel(Error("the seqsync process group was destroyed", "JOB_FAILED"))
            with self.lock, self._sleeping:
                super().close()

    def join_threads(self) -> None:
        """At exit: fails all operations and waits for the threads. A forked child has none."""
        if os.getpid() == self._pid:
            self._cancel(Error("the process is exiting", "JOB_FAILED"))
            for thread in self._threads:
                thread.join(5)


_all: weakref.WeakSet[AsyncSession] = weakref.WeakSet()


@atexit.register
def _join_threads() -> None:
    """A thread that is inside PyTorch when the interpreter ends would abort the process."""
    for progress in list(_all):
        progress.join_threads()
