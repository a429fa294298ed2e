"""Fills and sends a `struct seqsync_report`, for torch/_split/reporting."""

from __future__ import annotations

import ctypes
import functools
import socket
from collections.abc import Mapping, Sequence

from seqsync import _c
from seqsync._session import Session


@functools.lru_cache(maxsize=4 * _c.REPORT_KEYS_MAX)
def _key(name: bytes) -> int:
    return int(_c.function("report_key")(name))


class RankReport(_c.Report):
    """Holds the figures of this rank. Its lists are cut to the size that a report has room for."""

    def __init__(self) -> None:
        host = socket.gethostname().encode("unicode_escape")[: _c.Report.host.size - 1]
        super().__init__(size=ctypes.sizeof(self), host=host)

    def set_jobs(self, names: Sequence[bytes]) -> None:
        keys = list(map(_key, names[: _c.REPORT_KEYS_MAX]))
        self.job_count = len(keys)
        self.jobs[: len(keys)] = keys

    def set_counters(self, begun: Mapping[str, int], may_wait: bool) -> None:
        kept = list(begun.items())[: _c.REPORT_KEYS_MAX]
        self.may_wait = may_wait or len(kept) < len(begun)
        self.counter_count = len(kept)
        self.counters[: len(kept)] = [(_key(name.encode()), count) for name, count in kept]

    def send(self, session: Session) -> None:
        """Needs the session's lock. It never raises, since the next poll notices a failed job."""
        _c.function("report_send")(session, ctypes.byref(self))
