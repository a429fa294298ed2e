"""Has the daemon sum a tensor over all ranks, in chunks that pass through a small shared buffer.

It uses the run's job, and so takes none from the turns. On one node, it has a large buffer only
during a backward pass, and takes little shared memory from the next call. Between nodes, a chunk
takes two round trips, so the chunks are larger and the buffer stays.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync import _c, _run_job
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._plan.shapes import FLOATS, WIRE_FORMATS

_CHUNK_BYTES = 1 << 20
_LINK_CHUNK_BYTES = 4 << 20
_SPARE_CHUNKS = 16
_CHUNKS_IN_FLIGHT = 3
_SPIKE = 8  # times the largest value of the previous sum
_KEPT_BYTES = 64 << 10  # such a buffer costs more to create than to sum


class Residual:
    """Holds what int8 has rounded away from a node's sums of one tensor, for error feedback."""

    def __init__(self, length: int) -> None:
        self.values = torch.zeros(length, dtype=torch.float32, device="cpu")
        self._peak = 0.0  # of the latest sums, in which a spike counts only in part

    def drop_if_spike(self, total: Tensor) -> None:
        """Follows a sum. The script may clip a spike or skip its step, but not its residual."""
        least, most = total.aminmax()
        peak = float(torch.maximum(-least, most))
        limit = _SPIKE * self._peak
        if not peak <= limit:  # or is NaN
            self.values.zero_()
        if math.isfinite(peak):
            self._peak = min(peak, limit) if limit else peak


class Codec(NamedTuple):
    """Says how a tensor travels between nodes."""

    name: str
    residual: Residual | None  # A node's first rank keeps it.


def chunk_bytes() -> int:
    return _LINK_CHUNK_BYTES if _run_job.spans_nodes() else _CHUNK_BYTES


def spare_bytes() -> int:
    """Returns what the first sum asks for, so that a run near its quota leaves that to its turns.

    It also covers the memory in which the daemon receives the chunks of other nodes.
    """
    return _SPARE_CHUNKS * chunk_bytes()


def can_take(x: Tensor) -> bool:
    """Returns whether `x` is a plain row of floats."""
    is_plain = type(x) is Tensor and x.layout == torch.strided
    return is_plain and x.dtype in FLOATS and x.stride() == (1,) and len(x) > 0


def bytes_in_flight(x: Tensor) -> int:
    return min(x.nbytes, _CHUNKS_IN_FLIGHT * chunk_bytes())


def bytes_for(x: Tensor, codec: Codec | None) -> int:
    """Returns the size of the buffer that a sum of `x` needs."""
    return _residual_bytes(x, codec) + bytes_in_flight(x)


def _residual_bytes(x: Tensor, codec: Codec | None) -> int:
    """The residuals of the chunks in flight come first in the buffer, which keeps them aligned."""
    if not (codec and codec.residual):
        return 0
    return bytes_in_flight(x) // x.itemsize * codec.residual.values.itemsize


class _Copy(NamedTuple):
    own: int  # the address in this rank's memory
    shared: int  # the address in the buffer
    size: int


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
        if self._size > _KEPT_BYTES and not _run_job.spans_nodes():
            self.free()

    def sum(self, x: Tensor, codec: Codec | None) -> int:
        """Sums `x` in place, and returns the number of elements that have their sums. Collective.

        If the job fails, the elements behind those are unchanged. If any rank has all sums, no
        other lacks more than `bytes_in_flight(x)`.
        """
        in_flight: deque[ctypes.c_void_p] = deque()
        length = chunk_bytes() // x.itemsize
        begun = done = 0  # in elements
        try:
            while done < len(x):
                while begun < len(x) and len(in_flight) < _CHUNKS_IN_FLIGHT:
                    in_flight.append(self._begin(x, codec, begun))
                    begun += length
                self._session.call("collective_wait", in_flight.popleft(), None)
                for own, shared, size in self._copies(x, codec, done):
                    ctypes.memmove(own, shared, size)
                done = min(done + length, len(x))
        except Error as error:
            self._shortage = error.code if error.code in _c.SHORTAGES else None
        return done

    def _copies(self, x: Tensor, codec: Codec | None, first: int) -> list[_Copy]:
        """Locates the chunk that begins with the element `first`, and then any residual of it."""
        count = min(chunk_bytes() // x.itemsize, len(x) - first)
        slot = first % (bytes_in_flight(x) // x.itemsize)
        arrays = [(x, self._address + _residual_bytes(x, codec))]
        if codec and codec.residual:
            arrays.append((codec.residual.values, self._address))
        return [
            _Copy(y.data_ptr() + first * y.itemsize, start + slot * y.itemsize, count * y.itemsize)
            for y, start in arrays
        ]

    def _begin(self, x: Tensor, codec: Codec | None, first: int) -> ctypes.c_void_p:
        copies = self._copies(x, codec, first)
        for own, shared, size in copies:
            ctypes.memmove(shared, own, size)
        values = copies[0].shared
        elements = copies[0].size // x.itemsize, FLOATS[x.dtype]
        if codec:
            residual = copies[1].shared if codec.residual else None
            name, operands = "coded_sum", (values, residual, *elements, WIRE_FORMATS[codec.name])
        else:
            name, operands = "all_reduce", (values, values, *elements, _c.SUM)
        handle = ctypes.c_void_p()
        self._session.call(f"{name}_begin", self._session, None, *operands, ctypes.byref(handle))
        return handle
