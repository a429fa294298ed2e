"""Sums DDP's buckets on a thread beside the backward pass: in the daemon, or else with Gloo.

Note [Who sums a bucket]
Each bucket takes these steps, in DDP's order:

1. The backward pass starts an all-reduce of one number in the script's group, where DDP would have
   started that of the bucket. So a late rank is waited for with the script's timeout, and the code
   that watches the script's collectives sees as many as without the daemon.
2. The ranks tell each other whether they have a daemon, and a buffer in its shared memory.
3. If all have, the daemon sums the bucket in place, from its start.
4. The ranks tell each other how far they have come. After a failure, as when a daemon has crashed,
   the furthest rank sends its sums to the others. No rank has changed the rest of its bucket, so
   Gloo sums that.

Steps 2 and 4 use a Gloo group of their own, since the script may use its group at the same time.
"""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import threading
import weakref
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from seqsync import _run_job
from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._transport import daemon_sum

_FIRST_PASS_SECONDS = 600.0  # a backward pass that has raised never reports its end
_EXIT_SECONDS = 5.0
_PART_BYTES = 64 << 20  # between two parts of a large bucket, the run's thread can use its job
_READY, _FULL, _ABSENT = range(3)  # what a rank has found its daemon to be


class _Request(NamedTuple):
    bucket: Tensor
    arrival: Any  # the all-reduce in the script's group
    token: Tensor  # its result, which is random
    result: Future[list[Tensor]]


class SumQueue:
    """Sums the buckets of all DDP models that use the default `group`. `report` logs a text."""

    def __init__(self, group: Any, report: Callable[[str], None]) -> None:
        self._rank: int = group.rank()
        self._size: int = group.size()
        self._report = report
        seconds = max(compat.group_timeouts(), default=dist.default_pg_timeout.total_seconds())
        self._timeout = timedelta(seconds=seconds)  # the script's, as for a sum of Gloo
        self._gloo: Any = None
        self._buffer = daemon_sum.SharedBuffer(self._size)
        self._has_room: bool | None = None
        self._first_pass_ended = threading.Event()
        # DDP waits for its buckets at the end of each pass, which bounds their number.
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="seqsync sums", daemon=True)
        self._thread.start()

    @compat.unrecorded
    def submit(self, bucket: Tensor, group: Any) -> Future[list[Tensor]]:
        """Starts to sum `bucket` in place, and waits for no other rank. Collective."""
        token = torch.tensor([int.from_bytes(os.urandom(5), "little")], device="cpu")
        result: Future[list[Tensor]] = Future()
        # C++ takes the exception of a future for its value, unless a callback has raised it.
        checked = result.then(lambda done: done.value())
        request = _Request(bucket, group.allreduce([token]), token, result)
        self._tasks.put(functools.partial(self._serve, request))
        if compat.in_backward():
            compat.after_backward(self._end_pass)
        else:  # this rank has run out of batches, under `Join`
            self._end_pass()
        return checked

    @compat.uncompiled
    def _end_pass(self) -> None:
        self._first_pass_ended.set()
        self._tasks.put(self._buffer.free)

    def stop(self) -> None:
        """Ends the thread, which would abort the process if it were inside PyTorch at the exit."""
        self._tasks.put(None)
        if self._thread is not threading.current_thread():
            self._thread.join(_EXIT_SECONDS)

    def _run(self) -> None:
        while task := self._tasks.get():
            task()
        self._gloo = None

    def _serve(self, request: _Request) -> None:
        try:
            request.arrival.wait()
            if self._gloo is None:
                self._connect(int(request.token))
            for part in request.bucket.detach().split(_PART_BYTES // request.bucket.itemsize):
                self._sum(part)
        except Exception as error:
            request.result.set_exception(error)  # type: ignore[arg-type]
        else:
            request.result.set_result([request.bucket])

    def _connect(self, token: int) -> None:
        """Opens the Gloo group, and returns once no rank's turn can ask for shared memory."""
        # A restarted run may find the old store.
        store = compat.store_for(f"sums/{token}")
        self._first_pass_ended.wait(_FIRST_PASS_SECONDS)
        self._gloo = dist.ProcessGroupGloo(store, self._rank, self._size, self._timeout)

    def _sum(self, bucket: Tensor) -> None:
        counts = self._sum_in_daemon(bucket)
        furthest = max(counts)
        _run_job.summed_bytes += furthest * bucket.itemsize
        if min(counts) < furthest:
            self._gloo.broadcast(bucket[min(counts) : furthest], counts.index(furthest)).wait()
        if furthest < len(bucket):
            self._gloo.allreduce([bucket[furthest:]]).wait()

    def _sum_in_daemon(self, bucket: Tensor) -> list[int]:
        """Returns for each rank how many elements at the start of its bucket have their sums."""
        if self._has_room is None:
            self._look_for_room()
        if not self._has_room:
            return [0]
        with contextlib.ExitStack() as stack:
            if not self._are_all_ready(stack, daemon_sum.bytes_for(bucket)):
                self._buffer.free()
                return [0]
            count = self._buffer.sum(bucket, self._timeout.total_seconds())
        counts = self._gather(count)
        if min(counts) < len(bucket):
            self._report("has Gloo complete a sum of gradients, since a daemon has failed in it")
        return counts

    def _look_for_room(self) -> None:
        """Finds out whether all ranks can have their spare shared memory at the same time."""
        with contextlib.ExitStack() as stack:
            if self._are_all_ready(stack, daemon_sum.SPARE_BYTES):
                self._has_room = True
            self._buffer.free()
        self._gather(0)  # so that all have given it back

    def _are_all_ready(self, stack: contextlib.ExitStack, size: int) -> bool:
        """Readies a buffer of `size` bytes until `stack` closes, and asks whether all have one."""
        try:
            stack.enter_context(self._buffer.ready(size))
            answer = _READY
        except Error as error:
            answer = _FULL if error.code in ("NO_CAPACITY", "NO_MEMORY") else _ABSENT
        answers = self._gather(answer)
        if _FULL in answers:
            self._has_room = False
            self._report(
                f"has Gloo sum the gradients from now on, since the daemon of rank "
                f"{answers.index(_FULL)} is short of shared memory; see [arena] in seqsync.conf"
            )
            return False
        if _ABSENT in answers:
            self._report("has Gloo sum the gradients while a daemon does not serve this run")
            return False
        return True

    def _gather(self, value: int) -> list[int]:
        values = torch.zeros(self._size, dtype=torch.int64, device="cpu")
        values[self._rank] = value
        self._gloo.allreduce([values]).wait()
        return values.tolist()


_queues: weakref.WeakKeyDictionary[Any, SumQueue] = weakref.WeakKeyDictionary()


def of_group(group: Any, report: Callable[[str], None]) -> SumQueue:
    """Returns the queue of the default `group`, which ends with that group or with the process."""
    if group not in _queues:
        _queues[group] = SumQueue(group, report)
        weakref.finalize(group, _queues[group].stop)
    return _queues[group]
