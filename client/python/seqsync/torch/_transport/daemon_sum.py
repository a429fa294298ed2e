"""Has the daemon sum a tensor over all ranks, in chunks that pass through a small shared buffer.

It uses the run's job, and has the buffer only during a backward pass. So it takes no job from the
turns, and no shared memory from the next call.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections import deque
from collections.abc import Iterator

import torch
from torch import Tensor

from seqsync import _c, _run_job
from seqsync._patching import patched
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._plan.shapes import FLOATS

# The first sum asks for this much, so that a run near its quota leaves all of that to its turns.
# It also covers the memory in which the daemon receives the chunks of other nodes.
SPARE_BYTES = 16 << 20
_CHUNK_BYTES = 1 << 20
_CHUNKS_IN_FLIGHT = 3
_LOCK_SECONDS = 2.0  # the run's thread may wait for a rank whose sum has the lock there


def can_take(x: Tensor) -> bool:
    """Returns whether `x` is a plain row of floats in host memory."""
    is_plain = type(x) is Tensor and x.is_cpu and x.layout == torch.strided
    return is_plain and x.dtype in FLOATS and x.stride() == (1,) and len(x) > 0


def bytes_for(x: Tensor) -> int:
    """Returns the size of the buffer that a sum of `x` needs."""
    return min(x.nbytes, _CHUNKS_IN_FLIGHT * _CHUNK_BYTES)


@contextlib.contextmanager
def _locked(session: Session | None) -> Iterator[Session]:
    if session is None or not session.lock.acquire(timeout=_LOCK_SECONDS):
        raise Error("the run's job is not available", "JOB_FAILED")
    try:
        yield session
    finally:
        session.lock.release()


class SharedBuffer:
    """Is memory that the daemon reads and writes in place, for sums over so many `ranks`."""

    _session: Session

    def __init__(self, ranks: int) -> None:
        self._ranks = ranks
        self._handle = ctypes.c_void_p()
        self._connection: object = None  # with which the memory ends
        self._address = 0
        self._size = 0

    @contextlib.contextmanager
    def ready(self, size: int) -> Iterator[None]:
        """Surrounds a sum that needs `size` bytes. It raises `Error` if the daemon cannot serve.

        The block has the lock of the run's session. So the run's thread can neither agree to a
        restart nor reconnect, and once all ranks are inside, none of its collectives is under way.
        """
        with _locked(_run_job.usable_session()) as session:
            if session.world_size != self._ranks:
                raise Error("the run's job has the ranks of an earlier process group")
            session.call("collective_check", session)
            if self._size < size or self._connection is not session.connection:
                self.free()
                session.call("buffer_create", session, size, ctypes.byref(self._handle))
                self._session = session
                self._connection = session.connection
                self._address = _c.function("buffer_data")(self._handle)
                self._size = size
            yield

    def free(self) -> None:
        """Gives the memory back to the daemon, unless the run's thread keeps the session locked."""
        if self._size:
            with contextlib.suppress(Error), _locked(self._session) as session:
                if self._connection is session.connection:
                    _c.function("buffer_free")(self._handle)
                self._size = 0

    def sum(self, x: Tensor, seconds: float) -> int:
        """Sums `x` in place, and returns the number of elements that have their sums. Collective.

        If the job fails, as when a wait lasts `seconds`, the elements behind those are unchanged.
        """
        in_flight: deque[ctypes.c_void_p] = deque()
        begun = done = 0  # in bytes
        deadline = seconds, "for a sum of gradients"
        with contextlib.suppress(Error), patched(self._session.ledger, "deadline", deadline):
            while done < x.nbytes:
                while begun < x.nbytes and len(in_flight) < _CHUNKS_IN_FLIGHT:
                    in_flight.append(self._begin(x, begun))
                    begun += _CHUNK_BYTES
                self._session.call("collective_wait", in_flight.popleft(), None)
                address, size = self._chunk(x, done)
                ctypes.memmove(x.data_ptr() + done, address, size)
                done += size
        return done // x.itemsize

    def _chunk(self, x: Tensor, offset: int) -> tuple[int, int]:
        """Returns the address in the buffer, and the size, of the chunk at the byte `offset`."""
        return self._address + offset % bytes_for(x), min(_CHUNK_BYTES, x.nbytes - offset)

    def _begin(self, x: Tensor, offset: int) -> ctypes.c_void_p:
        address, size = self._chunk(x, offset)
        ctypes.memmove(address, x.data_ptr() + offset, size)
        handle = ctypes.c_void_p()
        operands = address, address, size // x.itemsize, FLOATS[x.dtype], _c.SUM
        self._session.call("all_reduce_begin", self._session, None, *operands, ctypes.byref(handle))
        return handle
