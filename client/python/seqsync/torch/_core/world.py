"""All ranks of a run in which each group of `cp_size` ranks has a batch and a job of its own."""

from __future__ import annotations

import itertools
import math
import weakref
from collections.abc import Callable, Sequence

from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.shapes import Batch, Bucket
from seqsync.torch._transport.base import Transport
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.job import Job


class World:
    """Its job has the gradient buckets, and a step for each backward pass that fills them.

    Forward passes do not use it, so groups may differ in their number and their shapes.
    """

    def __init__(
        self, name: str, owner: str, size: int, transport: Callable[[Job], Transport]
    ) -> None:
        self._name = name
        self._owner = owner
        self._size = size
        self._make_transport = transport
        self._sessions = itertools.count()
        self.group = Group(self._open(()))

    def _open(self, buckets: Sequence[Bucket]) -> Transport:
        """Opens a job with `buckets`, and returns its transport. Collective."""
        name = f"{self._name}.{next(self._sessions)}"
        self.job = Job.open(name, buckets, self._owner, self._size)
        self._buckets = list(buckets)
        self._closer = weakref.finalize(self, self.job.session.close)
        self._closer.atexit = False
        return self._make_transport(self.job)

    def revive(self) -> None:
        """Opens a new job if this one has been closed. Collective."""
        if self.job.session.closed:
            self.close()
            self.group.transport = self._open(self._buckets)

    def begin(self, buckets: Sequence[Bucket]) -> None:
        """Opens a step in which `buckets` can be sent, in a new job if they differ. Collective."""
        self.commit()
        buckets = self.group.transport.staged(buckets)
        if buckets != self._buckets:
            self.group.transport.barrier()
            self.close()
            self.group.transport = self._open(buckets)
        # A step needs a batch. This one has a token for each rank.
        self.job.begin(Batch([self._size], [Mask.full()], [0], "contiguous"), self.group)

    def commit(self) -> None:
        """Ends the step, if one is open. Collective."""
        if self.job.batch is not None and not self.job.session.closed:
            self.job.commit(math.nan)

    def abort(self, cause: BaseException) -> None:
        self.job.session.abort(cause)

    def close(self) -> None:
        self._closer.detach()
        self.job.session.close()
