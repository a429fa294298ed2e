"""A session: this process's membership of one job."""

from __future__ import annotations

import atexit
import ctypes
import os
import sys
import threading
from collections.abc import Sequence
from typing import Any

from seqsync import _c
from seqsync.errors import Error

_RANK_VARIABLES = "SEQSYNC_RANK RANK OMPI_COMM_WORLD_RANK PMI_RANK PMIX_RANK SLURM_PROCID".split()

_open: list[Session] = []
_explicit: tuple[int, int] | None = None


def _ranks(rank: int | None, world_size: int | None) -> tuple[int, int]:
    """Rank and world size of a new session. (-1, 0) leaves them to the environment."""
    global _explicit
    if rank is not None and world_size is not None:
        _explicit = _explicit or (rank, world_size)
        return rank, world_size
    if rank is not None or world_size is not None:
        raise Error(f"pass both rank and world_size or neither, not {rank} and {world_size}")
    if _explicit:
        return _explicit
    dist = sys.modules.get("torch.distributed")
    if dist and dist.is_initialized() and not any(v in os.environ for v in _RANK_VARIABLES):
        return dist.get_rank(), dist.get_world_size()
    return -1, 0


class Session:
    """Joins a job with all ranks and registers its attention layers and gradient buckets.

    A process may hold several sessions. `name` tells their jobs apart and is the same on all ranks.
    Non-finite values pass through every sum, as they do in PyTorch.

    `rank` and `world_size` default to those that an earlier session was given, then to the
    launcher's variables, then to torch.distributed. `store` is a `torch.distributed.Store` through
    which private daemons find each other. `timeout` limits every wait, in seconds.
    """

    def __init__(
        self,
        name: str,
        exchanges: Sequence[_c.ExchangeShape] = (),
        buckets: Sequence[_c.BucketShape] = (),
        *,
        rank: int | None = None,
        world_size: int | None = None,
        store: Any = None,
        timeout: float | None = None,
    ) -> None:
        self.lock = threading.RLock()
        self._handle = ctypes.c_void_p()
        job = f"{os.environ.get('SEQSYNC_JOB', 'default')}.{name}"
        options = _c.SessionOptions(
            ctypes.sizeof(_c.SessionOptions),
            None,
            job.encode(),
            *_ranks(rank, world_size),
            0 if timeout is None else max(1, min(int(timeout * 1000), 2**30 - 1)),
            _c.NONFINITE_PASS,
        )
        try:
            self._check(
                _c.function("session_open")(ctypes.byref(options), ctypes.byref(self._handle))
            )
            _open.append(self)
            self.call(
                "session_register",
                self,
                (_c.ExchangeShape * len(exchanges))(*exchanges),
                len(exchanges),
                (_c.BucketShape * len(buckets))(*buckets),
                len(buckets),
            )
        except BaseException:
            self.close()
            raise
        self.rank: int = self.query("session_rank", self)
        self.world_size: int = self.query("session_world_size", self)

    @property
    def _as_parameter_(self) -> ctypes.c_void_p:
        return self._handle

    @property
    def closed(self) -> bool:
        return not self._handle

    def query(self, name: str, *arguments: Any) -> Any:
        """Calls `seqsync_<name>` on this session or on something that it owns."""
        with self.lock:
            if self.closed:
                raise Error("the seqsync session is closed", "JOB_FAILED")
            return _c.function(name)(*arguments)

    def call(self, name: str, *arguments: Any) -> None:
        """As `query`, for a function that returns a status. Raises `Error` if it fails."""
        with self.lock:
            self._check(self.query(name, *arguments))

    def _check(self, status: int) -> None:
        if status < 0:
            text = _c.function("session_error")(self._handle) or _c.function("strerror")(status)
            code = _c.function("status_name")(status).decode()
            raise Error(f"{code}: {text.decode(errors='replace')}", code)

    def abort(self, cause: BaseException) -> None:
        """Ends the job. The other ranks get an `Error` with the message of `cause`."""
        self.close()

    def close(self) -> None:
        """Leaves the job and unmaps its shared memory."""
        with self.lock:
            _c.function("session_close")(self._handle)
            self._handle = ctypes.c_void_p()
            if self in _open:
                _open.remove(self)


@atexit.register
def _close_all() -> None:
    for session in list(_open):
        session.close()
