"""Has the daemon sum tensors over all ranks, in chunks that pass through a shared buffer.

It uses the run's job, and so takes none from the turns. On one node, it has a large buffer only
during a backward pass, and takes little shared memory from the next call. Between nodes, a chunk
takes two round trips. So many large chunks are in flight, also of several tensors, and the buffer
stays.

No wait here keeps the job's lock for long, since the run's thread needs it for its reports and
votes. Those match no collective of a sum, which have their own tags.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import time
from collections import deque
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync import _c, _run_job, _waits
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._plan.shapes import FLOATS, WIRE_FORMATS
from seqsync.torch._transport.spikes import UsualSize


class _Window(NamedTuple):
    """Says what may be in flight."""

    chunk_bytes: int
    chunks: int
    tensors: int  # of one size, for which the buffer has room
    sleep_ms: int  # between two looks for a further tensor


_IN_NODE = _Window(1 << 20, 3, 1, 100)
_BETWEEN_NODES = _Window(4 << 20, 12, 2, 5)  # In int8, that fills 1 Gbit/s at 50 ms.
SUMS_MAX = 4  # in flight. With the chunks, their barriers reach SEQSYNC_COLLECTIVES_MAX.
_SPARE_CHUNKS = 16
_KEPT_BYTES = 64 << 10  # such a buffer costs more to create than to sum
_YIELD_SECONDS = 1e-4  # for the run's thread to take the lock
_TAG_OF_CHUNKS, _TAG_OF_BARRIERS = 1, 2


class Residual:
    """Holds what int8 has rounded away from a node's sums of one tensor, for error feedback."""

    def __init__(self, length: int) -> None:
        self.values = torch.zeros(length, dtype=torch.float32, device="cpu")
        self._size = UsualSize()

    def drop_if_spike(self, total: Tensor) -> None:
        if self._size.is_spike(total):
            self.values.zero_()


class Codec(NamedTuple):
    """Says how a tensor travels between nodes."""

    name: str
    residual: Residual | None  # A node's first rank keeps it.


class SumInPlace:
    """Stands for the sum of `x`. If the job fails, only the first `done` elements have changed."""

    def __init__(self, x: Tensor, codec: Codec | None) -> None:
        self.x = x
        self.codec = codec
        self.width = torch.float32.itemsize if codec else x.itemsize  # or that of a residual
        self.chunk_length = _window().chunk_bytes // self.width
        self.begun = 0  # elements
        self.done = 0
        self.is_confirmed = False  # All ranks have all sums.


class Slots(NamedTuple):
    """Describes a buffer with one slot for each chunk in flight. It is equal on all ranks."""

    chunks: int = 0
    nbytes: int = 0  # of one
    has_residuals: bool = False

    def with_room_for(self, total: SumInPlace) -> Slots:
        window = _window()
        chunks = -(-len(total.x) // total.chunk_length) * window.tensors
        nbytes = min(-(-len(total.x) * total.width // 64) * 64, window.chunk_bytes)
        return Slots(
            max(self.chunks, min(chunks, window.chunks)),
            max(self.nbytes, nbytes),
            self.has_residuals or bool(total.codec and total.codec.name == "int8"),
        )

    @property
    def size(self) -> int:
        """Returns the bytes that this rank needs. The residuals follow all values."""
        has_residuals = self.has_residuals and _run_job.is_first_on_node()
        return self.chunks * self.nbytes * (1 + has_residuals)

    @property
    def size_with_spare(self) -> int:
        """Returns what a first sum asks for, so that a run near its quota leaves that to its turns.

        It also covers the memory in which the daemon receives the chunks of other nodes.
        """
        return max(_SPARE_CHUNKS * _window().chunk_bytes, self.size + self.chunks * self.nbytes)


def _window() -> _Window:
    return _BETWEEN_NODES if _run_job.spans_nodes() else _IN_NODE


def bytes_in_flight(x: Tensor) -> int:
    """If any rank has all sums of `x`, no other lacks more than so many bytes of them."""
    return min(x.nbytes, _window().chunks * _window().chunk_bytes)


def is_shortage(error: Exception) -> bool:
    return isinstance(error, Error) and error.code in _c.SHORTAGES


def can_take(x: Tensor) -> bool:
    """Returns whether `x` is a plain row of floats."""
    is_plain = type(x) is Tensor and x.layout == torch.strided
    return is_plain and x.dtype in FLOATS and x.stride() == (1,) and len(x) > 0


class SharedBuffer:
    """Is memory that the daemon reads and writes in place."""

    def __init__(self) -> None:
        self.job = 0  # with which the memory ends
        self.address = 0
        self._handle = ctypes.c_void_p()
        self._size = 0

    def reserve(self, job: int, size: int) -> None:
        """Gets at least `size` bytes in the run's `job`, or raises `Error`."""
        if self._size < size or self.job != job:
            self.free()
            with _run_job.borrowed(job) as session:
                session.call("buffer_create", session, size, ctypes.byref(self._handle))
                self.address = _c.function("buffer_data")(self._handle)
            self.job = job
            self._size = size

    def free(self) -> None:
        if self._size:
            self._size = 0
            with contextlib.suppress(Error), _run_job.borrowed(self.job):
                _c.function("buffer_free")(self._handle)

    @property
    def is_worth_freeing(self) -> bool:
        return self._size > _KEPT_BYTES and not _run_job.spans_nodes()


class _Copy(NamedTuple):
    own: int  # the address in this rank's memory
    shared: int  # the address in the buffer
    size: int


class _Chunk(NamedTuple):
    handle: ctypes.c_void_p
    total: SumInPlace
    length: int
    copies: list[_Copy]


class Pipeline:
    """Runs sums in the order in which they are added, through a `buffer` with these `slots`.

    A barrier follows each sum, beside the chunks of the next ones. It gives up after so many
    `seconds` without progress.
    """

    def __init__(self, buffer: SharedBuffer, slots: Slots, seconds: float) -> None:
        self.job = buffer.job
        self.slots = slots
        self._addresses = itertools.cycle(
            buffer.address + i * slots.nbytes for i in range(slots.chunks)
        )
        self._seconds = seconds
        self._progress_time = 0.0
        self._sleep_ms = _window().sleep_ms
        self._waiting: deque[SumInPlace] = deque()  # which have chunks that have not begun
        self._chunks: deque[_Chunk] = deque()
        self._barriers: deque[tuple[ctypes.c_void_p, SumInPlace]] = deque()
        self._seen = 0  # see `seqsync_collective_sleep`

    def add(self, total: SumInPlace) -> None:
        """Collective. At most `SUMS_MAX` may be unconfirmed."""
        self._waiting.append(total)
        self._progress_time = _waits.running_time()

    def advance(self) -> None:
        """Does what is possible now, or else sleeps briefly. Raises `Error` if the job fails."""
        with _run_job.borrowed(self.job) as session:
            while self._waiting and len(self._chunks) < self.slots.chunks:
                self._begin_chunk(session)
            while not self._end_oldest(session):
                seen = self._seen
                self._seen = _c.function("collective_sleep")(session, seen, self._sleep_ms)
                if self._seen == seen:
                    self._check(session)
                    break
            else:
                self._progress_time = _waits.running_time()
                return
        time.sleep(_YIELD_SECONDS)

    def _check(self, session: Session) -> None:
        if _waits.running_time() > self._progress_time + self._seconds:
            session.fail(Error(f"a sum of gradients has taken {self._seconds:g} s", "TIMEOUT"))
        session.call("collective_check", session)

    def _begin_chunk(self, session: Session) -> None:
        total = self._waiting[0]
        codec = total.codec
        length = min(total.chunk_length, len(total.x) - total.begun)
        slot = next(self._addresses)
        arrays = [(total.x, slot)]
        if codec and codec.residual:
            arrays.append((codec.residual.values, slot + self.slots.chunks * self.slots.nbytes))
        copies = [
            _Copy(x.data_ptr() + total.begun * x.itemsize, address, length * x.itemsize)
            for x, address in arrays
        ]
        for own, shared, size in copies:
            ctypes.memmove(shared, own, size)

        elements = length, FLOATS[total.x.dtype]
        if codec:
            residual = copies[1].shared if codec.residual else None
            name, operands = "coded_sum", (slot, residual, *elements, WIRE_FORMATS[codec.name])
        else:
            name, operands = "all_reduce", (slot, slot, *elements, _c.SUM)
        handle = _begin(session, _TAG_OF_CHUNKS, name, *operands)
        self._chunks.append(_Chunk(handle, total, length, copies))
        total.begun += length
        if total.begun == len(total.x):
            self._waiting.popleft()

    def _end_oldest(self, session: Session) -> bool:
        """Ends the oldest barrier or chunk, if either has finished."""
        has_finished = _c.function("collective_test")
        if self._barriers and has_finished(self._barriers[0][0]):
            handle, total = self._barriers.popleft()
            session.call("collective_wait", handle, None)
            total.is_confirmed = True
            return True
        if not (self._chunks and has_finished(self._chunks[0].handle)):
            return False
        handle, total, length, copies = self._chunks.popleft()
        session.call("collective_wait", handle, None)
        for own, shared, size in copies:
            ctypes.memmove(own, shared, size)
        total.done += length
        if total.done == len(total.x):
            self._barriers.append((_begin(session, _TAG_OF_BARRIERS, "barrier"), total))
        return True


def _begin(session: Session, tag: int, name: str, *operands: object) -> ctypes.c_void_p:
    """Begins a collective of all ranks with this `tag`, and returns its handle."""
    handle = ctypes.c_void_p()
    set_tag = _c.function("collective_tag")
    set_tag(session, tag)
    try:
        session.call(f"{name}_begin", session, None, *operands, ctypes.byref(handle))
    finally:
        set_tag(session, 0)
    return handle
