"""Brings the parts of a GPU's buckets to host memory and back, for the thread that sums them.

The copies run on a stream of their own, so they overlap with the backward pass. Each blocks only
that thread. A bucket is therefore complete when its future is, and DDP needs no event to wait for.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator

import torch
from torch import Tensor

PART_BYTES = 64 << 20  # between two parts of a large bucket, the run's thread can use its job


@functools.cache
def _stream_of(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


class HostCopies:
    """Owns the pinned buffer. It leaves tensors in host memory alone."""

    @functools.cached_property
    def _pinned(self) -> Tensor:
        return torch.empty(PART_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)

    def wait_for(self, work: torch.distributed.Work, device: torch.device) -> None:
        """Sleeps until a collective has ended, and has this thread use its own stream from then."""
        if device.type == "cpu":
            work.wait()
            return
        torch.cuda.set_device(device)  # A context manager would return to GPU 0, and open it.
        torch.cuda.set_stream(_stream_of(device))
        work.wait()
        event = torch.cuda.Event(blocking=True)
        event.record()
        event.synchronize()  # A copy would wait too, but spins.

    @contextlib.contextmanager
    def of(self, part: Tensor) -> Iterator[Tensor]:
        """Yields `part` in host memory, and keeps the changes to it."""
        if part.is_cpu:
            yield part
            return
        copy = self._pinned[: part.nbytes].view(part.dtype).copy_(part)
        yield copy
        part.copy_(copy)
