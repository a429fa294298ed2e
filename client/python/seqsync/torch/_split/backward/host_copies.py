"""Brings the parts of a GPU's buckets to host memory, for the thread that sums them.

The copies run on a stream of their own, so they overlap with the backward pass. Each blocks only
that thread. A bucket is therefore complete when its future is, and DDP needs no event to wait for.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator

import torch
from torch import Tensor

from seqsync.torch._transport.daemon_sum import SUMS_MAX
from seqsync.torch._transport.gpu_threads import use_device

PART_BYTES = 32 << 20


@functools.cache
def _stream_of(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


class HostCopies:
    """Owns the pinned buffers. It leaves tensors in host memory alone."""

    @functools.cached_property
    def _pinned(self) -> Iterator[Tensor]:
        shape = SUMS_MAX, PART_BYTES
        return itertools.cycle(torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=True))

    def wait_for(self, work: torch.distributed.Work, device: torch.device) -> None:
        """Sleeps until a collective has ended, and has this thread use its own stream from then."""
        if device.type == "cpu":
            work.wait()
            return
        use_device(device)
        torch.cuda.set_stream(_stream_of(device))
        work.wait()
        event = torch.cuda.Event(blocking=True)
        event.record()
        event.synchronize()  # A copy would wait too, but spins.

    def of(self, part: Tensor) -> Tensor:
        """Returns `part` in host memory. The latest `SUMS_MAX` results are valid."""
        if part.is_cpu:
            return part
        return next(self._pinned)[: part.nbytes].view(part.dtype).copy_(part)
