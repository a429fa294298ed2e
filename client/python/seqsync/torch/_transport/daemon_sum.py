"""Has the daemon sum a tensor over all ranks, in chunks that pass through a small shared buffer.

It uses the run's job, and has a large buffer only during a backward pass. So it takes no job from
the turns, and little shared memory from the next call.
"""

from __future__ import annotations

import contextlib
import ctypes
from collections import deque

import torch
from torch import Tensor

from seqsync import _c, _run_job
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._plan.shapes import FLOATS

# The first sum asks for this much, so that a run near its quota leaves all of that to its turns.
# It also covers the memory in which the daemon receives the chunks of other nodes.
SPARE_BYTES = 16 << 20
_CHUNK_BYTES = 1 << 20
_CHUNKS_IN_FLIGHT = 3
_KEPT_BYTES = 64 << 10  # such a buffer costs more to create than to sum


def can_take(x: Tensor) -> bool:
    """Returns whether `x` is a plain row of floats in host memory."""
    is_plain = type(x) is Tensor and x.is_cpu and x.layout == torch.strided
    return is_plain and x.dtype in FLOATS and x.stride() == (1,) and len(x) > 0


def bytes_for(x: Tensor) -> int:
    """Returns the size of the buffer that a sum of `x` needs."""
    return min(x.nbytes, _CHUNKS_IN_FLIGHT * _CHUNK_BYTES)


class SharedBuffer:
    """Is memory that the daemon reads and writes in place."""

    _session: Session

    def __init__(self) -> None:
        self._handle = ctypes.c_void_p()
        self._job = 0  # with which the memory ends
        self._address = 0
        self._size = 0
        self._shortage: str | None = None  # the code with which it has ended a job in a sum

    def reserve(self, job: int, size: int) -> None:
        """Gets at least `size` bytes in the run's `job`, or raises `Error`."""
        if self._shortage:  # or each sum would end the reopened job
            raise Error("a daemon has had no memory for an earlier sum", self._shortage)
        if self._size < size or self._job != job:
            self.free()
            with _run_job.borrowed(job) as session:
                session.call("buffer_create", session, size, ctypes.byref(self._handle))
                self._address = _c.function("buffer_data")(self._handle)
            self._session = session
            self._job = job
            self._size = size

    def free(self) -> None:
        if self._size:
            self._size = 0
            with contextlib.suppress(Error), _run_job.borrowed(self._job):
                _c.function("buffer_free")(self._handle)

    def free_if_large(self) -> None:
        if self._size > _KEPT_BYTES:
            self.free()

    def sum(self, x: Tensor) -> int:
        """Sums `x` in place, and returns the number of elements that have their sums. Collective.

        If the job fails, the elements behind those are unchanged. If any rank has all sums, no
        other lacks more than `bytes_for(x)`.
        """
        in_flight: deque[ctypes.c_void_p] = deque()
        begun = done = 0  # in bytes
        try:
            while done < x.nbytes:
                while begun < x.nbytes and len(in_flight) < _CHUNKS_IN_FLIGHT:
                    in_flight.append(self._begin(x, begun))
                    begun += _CHUNK_BYTES
                self._session.call("collective_wait", in_flight.popleft(), None)
                address, size = self._chunk(x, done)
                ctypes.memmove(x.data_ptr() + done, address, size)
                done += size
        except Error as error:
            self._shortage = error.code if error.code in _c.SHORTAGES else None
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
