"""Averages gradient buckets with NCCL or Gloo, beside the backward pass.

A bucket is copied to float32 only when its all-reduce starts, at a collective of attention. Its
mean is written back when the next buckets start, usually a layer later:

    backward pass    | layer 2 | copy 2 | layer 1 | mean 2, copy 1 | layer 0 | mean 1, copy 0 |
    NCCL's stream                       | sum 2 |                  | sum 1 |

On a GPU, only the stream waits for a sum, and not the host. Means are written on the stream of the
backward pass, so that they cannot race with a hook, or with a script that has caught an exception.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from seqsync.torch._internals.compat import copy_all, unrecorded
from seqsync.torch._plan.shapes import Bucket
from seqsync.torch._transport.base import Part
from seqsync.torch._transport.communicator import Communicators
from seqsync.torch._transport.log import Log

# The most buckets that have a copy in float32. During the pass, those of a large layer must fit.
IN_FLIGHT_MAX = 16
_IN_FLIGHT_AT_END = 3  # enough to keep NCCL busy


class _InFlight(NamedTuple):
    parts: Sequence[Part]
    total: Tensor
    views: list[Tensor]  # of `total`, for each part
    wait: Callable[[], None]


class BucketQueue:
    """The buckets of one backward pass. They start from the last one down, the order in which most
    are complete. `purpose` names their communicator."""

    def __init__(self, links: Communicators, buckets: Sequence[Bucket], purpose: str) -> None:
        self.links = links
        self._buckets = list(buckets)
        self._purpose = purpose
        self._readers: dict[int, Callable[[], Sequence[Part]]] = {}  # of complete buckets
        self._started = 0
        self._in_flight: deque[_InFlight] = deque()
        self._streams: set[Any] = set()  # on which the backward pass has used gradients

    def add(self, index: int, read: Callable[[], Sequence[Part]]) -> None:
        self._readers[index] = read
        if self.links.device.type == "cuda":
            self._streams.add(torch.cuda.current_stream(self.links.device))

    def _index(self, position: int) -> int:
        return len(self._buckets) - 1 - position

    @property
    def ready(self) -> int:
        """The number of buckets that have started, or could."""
        count = self._started
        while self._index(count) in self._readers:
            count += 1
        return count

    @property
    def has_communicator(self) -> bool:
        return self.links.is_open(self.links.ranks, self._purpose)

    @unrecorded
    def advance(self, ready: int, log: Log | None = None) -> None:
        """Starts further buckets, if so many are `ready` on all ranks. Collective.

        They go into the `log` if no comparison shows that all ranks have come this far.
        """
        if ready <= self._started:
            return
        self.wait()
        for _ in range(min(ready - self._started, IN_FLIGHT_MAX)):
            self._start_next(log)

    @unrecorded
    def flush(self) -> None:
        """Starts the remaining buckets. Collective."""
        self._follow_other_streams()
        while self._started < len(self._buckets):
            while len(self._in_flight) >= _IN_FLIGHT_AT_END:
                self._write_oldest_mean()
            self._start_next()

    @unrecorded
    def wait(self) -> None:
        """Writes the means of all started buckets."""
        self._follow_other_streams()
        while self._in_flight:
            self._write_oldest_mean()

    def _follow_other_streams(self) -> None:
        """A model may run some of its layers on streams of their own."""
        if self.links.device.type != "cuda":
            return
        current = torch.cuda.current_stream(self.links.device)
        self._streams.add(current)
        for stream in self._streams - {current}:
            current.wait_stream(stream)

    def _start_next(self, log: Log | None = None) -> None:
        communicator = self.links.of(self.links.ranks, self._purpose)
        index = self._index(self._started)
        self._started += 1
        bucket = self._buckets[index]
        parts = self._readers.pop(index)()
        total, views = _wide_copy(bucket, parts, self.links.device)
        if log:
            log.append_bucket(total)
        wait = communicator.start("allreduce", [total], dist.AllreduceOptions())
        self._in_flight.append(_InFlight(parts, total, views, wait))

    def _write_oldest_mean(self) -> None:
        parts, total, views, wait = self._in_flight.popleft()
        wait()
        if len(self._streams) > 1:
            total.record_stream(torch.cuda.current_stream(total.device))
        total.div_(len(self.links.ranks))
        targets = [part.mean for part in parts if part.mean is not None]
        means = [view for view, part in zip(views, parts, strict=True) if part.mean is not None]
        copy_all(targets, means)


def _wide_copy(
    bucket: Bucket, parts: Sequence[Part], device: torch.device
) -> tuple[Tensor, list[Tensor]]:
    """Returns the gradients end to end, in at least float32, and a view of that for each part."""
    wide = torch.promote_types(bucket.dtype, torch.float32)
    total = torch.empty(sum(bucket.sizes), dtype=wide, device=device)
    views = [
        row if part.mean is None else row.view_as(part.mean)
        for row, part in zip(torch.split(total, bucket.sizes), parts, strict=True)
    ]
    targets = []
    gradients = []
    for view, part in zip(views, parts, strict=True):
        if part.gradient is None:
            view.zero_()
        else:
            targets.append(view)
            gradients.append(part.gradient)
    copy_all(targets, gradients)
    return total, views
