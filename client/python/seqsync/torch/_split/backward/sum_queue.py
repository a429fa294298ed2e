"""Sums DDP's buckets on a thread beside the backward pass: in the daemon, or else with Gloo.

Note [Who sums a bucket]
Each bucket takes these steps, in DDP's order:

1. The backward pass starts a small all-reduce in the script's group, where DDP would have started
   that of the bucket. So a late rank is waited for with the script's timeout, and the code that
   watches the script's collectives sees as many as without the daemon. It also shows whether all
   ranks still have the job on which they have once agreed. If not, Gloo sums the bucket.
2. The daemon sums the bucket in place, and a barrier follows. A rank that gets through that knows
   that all have their sums. Between nodes, the next buckets have begun meanwhile.
3. Any other rank, as after a daemon's crash, posts in the script's store how far it has come. If it
   has all sums, it adds the last of them and waits for nobody, since others may have gone on.
4. If no rank has all sums, the furthest sends its own to the others. No rank has changed the rest
   of its bucket, so Gloo sums that.

If a daemon is short of shared memory, the ranks withhold their job in step 1, for growing pauses.

Gloo sums in a group of its own, since the script may use its group at the same time.

On GPUs, NCCL makes the small all-reduce, whose end also shows that the bucket is filled. The other
steps use a copy in host memory. The thread must start no collective of NCCL, since the order of
those would then differ between the ranks.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import json
import os
import queue
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _run_job
from seqsync._launching import launch
from seqsync._launching.rendezvous import LOOPBACK
from seqsync._patching import patched
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._split.backward.host_copies import PART_BYTES, HostCopies
from seqsync.torch._transport import daemon_sum
from seqsync.torch._transport.daemon_sum import Codec, Residual, SumInPlace

_PASS_SECONDS = 600.0  # a backward pass that has raised never reports its end
_FIRST_PAUSE_SECONDS = 2.0
_LONGEST_PAUSE_SECONDS = 300.0
_PAUSING = -1  # in the place of a job's number
_EXIT_SECONDS = 5.0
_VALUE_BYTES = 4 << 20  # PyTorch's store refuses a value of more than 8 MiB
_READY, _FULL, _ABSENT = range(3)  # what a rank has found its daemon to be


class _Request(NamedTuple):
    bucket: Tensor
    arrival: Any  # the all-reduce in the script's group
    token: Tensor  # its result: the number of each rank's job, and a random one
    result: Future[list[Tensor]]
    codec: str  # that the user has asked for, or ""
    pass_end: threading.Event  # of the backward pass that has made it


class _Part(NamedTuple):
    """Stands for a part of a bucket, while it is being summed."""

    request: _Request
    tensor: Tensor
    total: SumInPlace  # in host memory
    number: int  # among the parts that the daemon was asked for, or else 0
    is_last: bool


class SumQueue:
    """Sums the buckets of all DDP models that use the default `group`. `report` logs a text."""

    def __init__(self, group: Any, report: Callable[[str], None]) -> None:
        self._rank: int = group.rank()
        self._size: int = group.size()
        self._log = report
        seconds = max(compat.group_timeouts(), default=dist.default_pg_timeout.total_seconds())
        self._timeout = timedelta(seconds=seconds)  # the script's, as for a sum of Gloo
        self._gloo: Any = None
        self._store: Any = None
        self._sums = 0  # that the daemon was asked for
        # Gloo delivers a message only while its sender keeps it. A rank may lag by several parts.
        self._notices: deque[Any] = deque(maxlen=(daemon_sum.SUMS_MAX + 2) * self._size)
        self._finding = _READY  # at the latest reservation or failure
        self._buffer = daemon_sum.SharedBuffer()
        self._pipeline: daemon_sum.Pipeline | None = None
        self._parts: deque[_Part] = deque()  # in that pipeline
        self._copies = HostCopies()
        # By the bucket's tensor, since DDP rebuilds its buckets in another order after one step.
        self._residuals = WeakIdKeyDictionary()
        self._pause_seconds = _FIRST_PAUSE_SECONDS
        self._pause_end = 0.0
        self._pass_end = threading.Event()
        # DDP waits for its buckets at the end of each pass, which bounds their number.
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="seqsync sums", daemon=True)
        self._thread.start()

    @compat.unrecorded
    def submit(self, bucket: Tensor, group: Any, codec: str) -> Future[list[Tensor]]:
        """Starts to sum `bucket` in place, and waits for no other rank. Collective."""
        jobs = [0] * self._size
        is_pausing = time.monotonic() < self._pause_end
        jobs[self._rank] = _PAUSING if is_pausing else _run_job.usable_job(self._size)
        token = torch.tensor([*jobs, int.from_bytes(os.urandom(5), "little")], device="cpu")
        if bucket.is_cuda:
            token = token.pin_memory().to(bucket.device, non_blocking=True)
        result: Future[list[Tensor]] = Future()
        # C++ takes the exception of a future for its value, unless a callback has raised it.
        checked = result.then(lambda done: done.value())
        request = _Request(bucket, group.allreduce([token]), token, result, codec, self._pass_end)
        self._tasks.put(functools.partial(self._serve, request))
        if compat.in_backward():
            compat.after_backward(self._end_pass)
        else:  # this rank has run out of batches, under `Join`
            self._end_pass()
        return checked

    @compat.uncompiled
    def _end_pass(self) -> None:
        self._pass_end.set()
        self._pass_end = threading.Event()
        self._tasks.put(self._free_large_buffer)

    def stop(self) -> None:
        """Ends the thread, which would abort the process if it were inside PyTorch at the exit."""
        self._tasks.put(None)
        if self._thread is not threading.current_thread():
            self._thread.join(_EXIT_SECONDS)

    def _run(self) -> None:
        while task := self._tasks.get():
            task()
            self._advance(until=lambda: not self._tasks.empty())
        self._buffer.free()  # The run's job outlives the script's group.
        self._notices.clear()
        self._gloo = self._store = None

    def _free_large_buffer(self) -> None:
        if self._buffer.is_worth_freeing:
            self._advance()
            self._buffer.free()

    def _serve(self, request: _Request) -> None:
        bucket = request.bucket.detach()
        try:
            self._advance(until=request.arrival.is_completed)
            self._copies.wait_for(request.arrival, bucket.device)
            *jobs, token = request.token.tolist()
            if self._gloo is None:
                self._connect(request, token)
            job = jobs[0] if len(set(jobs)) == 1 and _PAUSING not in jobs else 0
            if not (job or _PAUSING in jobs):
                self._report("has Gloo sum the gradients while a daemon does not serve this run")
            tensors = bucket.split(PART_BYTES // bucket.itemsize)
            for x, codec in zip(tensors, self._codecs_for(request, tensors), strict=True):
                self._advance(until=lambda: len(self._parts) < daemon_sum.SUMS_MAX)
                self._sums += bool(job)
                total = SumInPlace(self._copies.of(x), codec)
                self._begin(_Part(request, x, total, job and self._sums, x is tensors[-1]), job)
        except Exception as error:
            _fail(request, error)

    def _codecs_for(self, request: _Request, parts: Sequence[Tensor]) -> Sequence[Codec | None]:
        """Only int8 has error feedback. Its residual survives a daemon, since a rank keeps it."""
        bucket = request.bucket
        if not request.codec or _run_job.why_no_codec():
            return [None] * len(parts)
        if request.codec != "int8" or not _run_job.is_first_on_node():
            return [Codec(request.codec, None)] * len(parts)
        if bucket not in self._residuals:
            self._residuals[bucket] = [Residual(len(part)) for part in parts]
        return [Codec(request.codec, residual) for residual in self._residuals[bucket]]

    def _report(self, text: str) -> None:
        """Says that Gloo sums, and what the gradients then lack between nodes."""
        is_public = _run_job.spans_nodes()
        self._log(f"{text}. Gloo neither compresses nor encrypts them" if is_public else text)

    def _connect(self, request: _Request, token: int) -> None:
        """Opens the Gloo group, after the turns of the first backward pass."""
        # A restarted run may find the old store.
        self._store = compat.store_for(f"sums/{token}")
        request.pass_end.wait(_PASS_SECONDS)
        options: Any = self._timeout
        address = launch.agree_on_address(self._store, self._rank, self._size)
        # Gloo would listen at the host's name. One host needs only loopback. Between hosts, the
        # name may mean 127.0.1.1, unless the script's own Gloo group has shown otherwise.
        is_needed = address == LOOPBACK or (address and not request.bucket.is_cpu)
        if is_needed and not os.environ.get("GLOO_SOCKET_IFNAME"):
            options = compat.gloo_options(address, self._timeout)
        self._gloo = dist.ProcessGroupGloo(self._store, self._rank, self._size, options)

    def _begin(self, part: _Part, job: int) -> None:
        """Adds `part` to the pipeline, or else sums it now."""
        pipeline = self._pipeline_for(part, job) if job else None
        if pipeline is None:
            self._advance()
            self._finish(part)
            return
        pipeline.add(part.total)
        self._parts.append(part)
        _run_job.is_summing = True

    def _pipeline_for(self, part: _Part, job: int) -> daemon_sum.Pipeline | None:
        """Returns None unless all ranks have a buffer for `part`. Collective."""
        pipeline = self._pipeline if self._pipeline and self._pipeline.job == job else None
        present = pipeline.slots if pipeline and _run_job.spans_nodes() else daemon_sum.Slots()
        slots = present.with_room_for(part.total)
        if present == slots:
            return pipeline
        self._advance()
        self._pipeline = None
        if not pipeline:  # The spare memory must not be missing in a rank's turn.
            part.request.pass_end.wait(_PASS_SECONDS)
        seconds = self._timeout.total_seconds()
        with (
            contextlib.suppress(Error),
            _run_job.borrowed(job) as session,
            patched(session.ledger, "deadline", (seconds, "for a sum of gradients")),
        ):
            if not pipeline:  # Can all ranks have their spare memory at the same time?
                _run_job.meet(session, _READY)
                self._reserve(session, job, slots.size_with_spare)
                self._buffer.free()
            self._reserve(session, job, slots.size)
            self._pipeline = daemon_sum.Pipeline(self._buffer, slots, seconds)
        return self._pipeline

    def _reserve(self, session: Session, job: int, size: int) -> None:
        """Raises `Error` unless all ranks get a buffer of `size` bytes. Collective."""
        self._finding = _READY
        try:
            self._buffer.reserve(job, size)
        except Error as error:
            self._finding = _finding_of(error)
        if set(_run_job.meet(session, self._finding)) != {_READY}:
            raise Error("a rank has no buffer for the sum")

    def _advance(self, until: Callable[[], bool] = lambda: False) -> None:
        """Works on the parts in the pipeline, while there are any. It never raises."""
        while self._parts and not until():
            assert self._pipeline
            try:
                self._pipeline.advance()
            except Exception as error:
                self._finding = _finding_of(error)
                self._pipeline = None
            while self._parts and (self._parts[0].total.is_confirmed or not self._pipeline):
                self._finish(self._parts.popleft())
            _run_job.is_summing = bool(self._parts)

    def _finish(self, part: _Part) -> None:
        """Has Gloo sum what the daemon has not, and gives DDP a bucket after its last part."""
        x, codec = part.total.x, part.total.codec
        try:
            counts = [part.total.done]
            if part.number and not part.total.is_confirmed:
                self._buffer.free()
                counts = self._recover(x, part.total.done, part.number)
            furthest = max(counts)
            _run_job.summed_bytes += furthest * x.itemsize
            if min(counts) < furthest:
                self._gloo.broadcast(x[min(counts) : furthest], counts.index(furthest)).wait()
            if furthest < len(x):
                self._gloo.allreduce([x[furthest:]]).wait()
            if codec and codec.residual:
                codec.residual.drop_if_spike(x)
            if x is not part.tensor:
                part.tensor.copy_(x)
        except Exception as error:
            _fail(part.request, error)
        if part.is_last and not part.request.result.done():
            part.request.result.set_result([part.request.bucket])

    def _recover(self, bucket: Tensor, count: int, number: int) -> list[int]:
        """Follows a failed sum. Returns for each rank how many elements have their sums."""
        store = dist.PrefixStore(f"failure {number}", self._store)  # type: ignore[attr-defined]
        tail = bucket.view(torch.uint8)[-daemon_sum.bytes_in_flight(bucket) :]
        tails = {f"tail {i}": x for i, x in enumerate(tail.split(_VALUE_BYTES))}
        if count == len(bucket):
            for key, x in tails.items():
                store.set(key, ctypes.string_at(x.data_ptr(), len(x)))  # type: ignore[arg-type]
        store.set(str(self._rank), json.dumps([count, self._finding]))
        peers = [rank for rank in range(self._size) if rank != self._rank]
        for peer in peers:
            with contextlib.suppress(RuntimeError):  # That rank has ended.
                self._notices.append(self._gloo.send([_notice()], peer, number))
        if count == len(bucket):
            return [count]

        for peer in peers:  # Unlike a wait in the store, this notices a dead rank.
            try:
                self._gloo.recv([_notice()], peer, number).wait()
            except RuntimeError:
                if not store.check([str(peer)]):
                    raise
        keys = map(str, range(self._size))
        counts, findings = zip(*(json.loads(store.get(key)) for key in keys), strict=True)
        if len(bucket) in counts:
            for key, x in tails.items():
                ctypes.memmove(x.data_ptr(), store.get(key), len(x))
            return [len(bucket)]
        if _FULL in findings:
            self._pause()
            self._report(
                f"has Gloo sum the gradients while the daemon of rank {findings.index(_FULL)} is "
                "short of shared memory; see [arena] in seqsync.conf"
            )
        else:
            self._report("has Gloo complete a sum of gradients, since a daemon has failed in it")
        return list(counts)

    def _pause(self) -> None:
        if time.monotonic() > self._pause_end + _LONGEST_PAUSE_SECONDS:  # This is a new shortage.
            self._pause_seconds = _FIRST_PAUSE_SECONDS
        if time.monotonic() >= self._pause_end:  # Several buckets may meet one shortage.
            self._pause_end = time.monotonic() + self._pause_seconds
            self._pause_seconds = min(2 * self._pause_seconds, _LONGEST_PAUSE_SECONDS)


def _finding_of(error: Exception) -> int:
    return _FULL if daemon_sum.is_shortage(error) else _ABSENT


def _fail(request: _Request, error: Exception) -> None:
    if not request.result.done():
        request.result.set_exception(error)  # type: ignore[arg-type]


def _notice() -> Tensor:
    """Returns the message which says that a rank has posted how far it has come."""
    return torch.zeros(1, dtype=torch.uint8, device="cpu")


_queues: weakref.WeakKeyDictionary[Any, SumQueue] = weakref.WeakKeyDictionary()


def of_group(group: Any, report: Callable[[str], None]) -> SumQueue:
    """Returns the queue of the default `group`, which ends with that group or with the process."""
    if group not in _queues:
        _queues[group] = SumQueue(group, report)
        weakref.finalize(group, _queues[group].stop)
    return _queues[group]
