"""Lets the exchanges of attention start without a comparison of the ranks.

NCCL corrupts memory and Gloo aborts if ranks start collectives of unequal sizes. So the log notes
which exchange has followed each compared collective. Only that one may follow it again without a
comparison. A rank that wants any other goes to the daemon, and starts nothing:

    rank 0:   compare   QKV  out   QKV  out   QKV, and waits
    rank 1:   compare   QKV  out   QKV  out   compare             (it has skipped a layer)

So no two ranks start different collectives, but one may be ahead. A thread posts in the store how
far a waiting rank has come. The thread of rank 1 reads that and ends the job with an error. It then
makes the missing collectives with zeros, which frees rank 0 and leaves the communicators usable. It
does that after any other error too, so that all ranks can skip a batch that ran out of memory.
"""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync import _session
from seqsync._messages import SAME_CALLS
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._transport.gpu_threads import use_device
from seqsync.torch._transport.watch import GRACE_SECONDS, POLL_SECONDS

_SUCCESSORS_MAX = 4096
_STORE_KEY = "the rank that is furthest ahead"
_BLOCKING_CALLS = (
    "step_begin",
    "step_commit",
    "barrier_among",
    "broadcast",
    "all_reduce_among",
    "all_gather",
    "reduce_scatter",
    "all_to_all",
)


class LogEntry(NamedTuple):
    """This rank's side of an exchange, without its data."""

    key: Hashable  # in a correct script, it equals an earlier key on all ranks or on none
    launch: Callable[..., Callable[[], None]]  # a function of exchanges.py
    ranks: range
    leaving: list[int]  # the number of bytes, for each of `ranks`
    arriving: list[int]


class Sum(NamedTuple):
    """The all-reduce of a gradient bucket."""

    elements: int
    itemsize: int

    @property
    def dtype(self) -> torch.dtype:
        return torch.float64 if self.itemsize == 8 else torch.float32


class Position(NamedTuple):
    """How far a rank has come."""

    comparisons: int
    length: int  # of the log, which begins anew at each comparison


class Post(NamedTuple):
    """What a rank that is ahead tells the others."""

    position: Position
    sums: list[tuple[int, Sum]]  # each with its place in the log; all other places have exchanges
    daemon_calls: int  # that the rank had begun at the end of its log
    rank: int  # in the whole run


class Log:
    """That of one set of communicators. `make` makes a collective with zeros, and waits for it.

    A collective is known by a checksum of what all ranks have said at its comparison.
    """

    def __init__(
        self, store: Any, device: torch.device, make: Callable[[LogEntry | Sum], None]
    ) -> None:
        self.position = Position(0, 0)
        self.latest = 0  # the checksum of the latest collective, other than a bucket
        self.failure: str | None = None  # for which the thread has ended the job
        self.lock = threading.Lock()  # held while the thread makes collectives for this rank
        self._store = store
        self._device = device
        self._make = make
        self._session: Session | None = None  # of the latest comparison
        self._successors: dict[int, tuple[LogEntry, int]] = {}  # by a checksum, each with its own
        self._sums: list[tuple[int, Sum]] = []
        self._daemon_calls = 0
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def belongs_to(self, session: Session) -> bool:
        """Whether the latest comparison was one of `session`."""
        return session is self._session

    def expects(self, entry: LogEntry) -> bool:
        """Whether `entry` has followed the latest collective before, and so needs no comparison."""
        expected, _ = self._successors.get(self.latest, (None, 0))
        return entry == expected

    def append(self) -> None:
        """Logs the expected exchange."""
        assert self._session
        self._daemon_calls = _daemon_calls(self._session)
        _, self.latest = self._successors[self.latest]
        self._lengthen()

    def append_bucket(self, total: Tensor) -> None:
        """Logs the all-reduce of `total`. The ranks have agreed earlier that it starts here."""
        assert self._session
        self._sums.append((self.position.length, Sum(total.numel(), total.itemsize)))
        self._daemon_calls = _daemon_calls(self._session)
        self._lengthen()

    def _lengthen(self) -> None:
        self.position = Position(self.position.comparisons, self.position.length + 1)

    def post(self) -> Post:
        """Returns what other ranks need to catch up with this one."""
        with self.lock:
            position = self.position  # first, since the script's thread may be appending
            rank = self._session.first_rank + self._session.rank if self._session else 0
            return Post(position, list(self._sums), self._daemon_calls, rank)

    def restart(self, session: Session, number: int, checksum: int, entry: LogEntry | None) -> None:
        """Follows the comparison with `number`, of the collective with `checksum`.

        With an `entry`, that collective may follow the previous one from now on.
        """
        with self.lock:
            if entry:
                if len(self._successors) == _SUCCESSORS_MAX:
                    self._successors.clear()
                self._successors[self.latest] = entry, checksum
            self._session = session
            self.latest = checksum
            self._sums = []
            self.failure = None
            self.position = Position(number, 0)

    def start_thread(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="seqsync-log", daemon=True)
            self._thread.start()
            _session.after_exit.append(self._close)

    def catch_up(self, post: Post) -> None:
        """Makes the collectives that another rank has started before their job ended."""
        sums = dict(post.sums)
        with self.lock:
            while _is_behind(self.position, post.position):
                if missing := sums.get(self.position.length):
                    self._make(missing)
                    self._sums.append((self.position.length, missing))
                else:
                    entry, checksum = self._successors[self.latest]
                    self._make(entry)
                    self.latest = checksum
                self._lengthen()

    # The rest runs on the thread.

    def _run(self) -> None:
        use_device(self._device)
        seen = None
        since = time.monotonic()
        # The store ends with the first rank, and the watch reports a rank that is lost.
        with contextlib.suppress(Error, RuntimeError):
            while not self._stop.wait(POLL_SECONDS):
                with self.lock:
                    session, position = self._session, self.position
                if session is None:
                    continue
                if seen != (position, session.closed):
                    seen = position, session.closed
                    since = time.monotonic()
                elif session.closed and time.monotonic() > since + GRACE_SECONDS:
                    continue  # no rank starts an exchange in a job that has ended
                # After an orderly end, the store may be gone, and PyTorch logs each failed read.
                elif session.has_failed or position.length or _is_in_call(session):
                    with contextlib.suppress(torch.cuda.OutOfMemoryError):  # the script frees some
                        self._meet(session)

    def _meet(self, session: Session) -> None:
        """Posts this rank's position if no rank is known to be further, or else follows that."""
        own = self.post()
        post = self._read_post()
        if post is None or post.position < own.position:
            if own.position.length:
                self._store.set(_STORE_KEY, json.dumps(own))
            return
        # Read in this order, the two show a call that this rank has made in place of an exchange.
        has_made_other_call = _daemon_calls(session) > post.daemon_calls
        if session is not self._session or not _is_behind(self.position, post.position):
            return
        if has_made_other_call and not session.closed:
            error = divergence(post.rank, own.rank)
            self.failure = str(error)
            session.fail(error)
        if session.closed:
            self.catch_up(post)

    def _read_post(self) -> Post | None:
        if not self._store.check([_STORE_KEY]):
            return None
        position, sums, daemon_calls, rank = json.loads(self._store.get(_STORE_KEY))
        return Post(Position(*position), [(at, Sum(*x)) for at, x in sums], daemon_calls, rank)

    def _close(self) -> None:
        """A thread that is inside PyTorch when the interpreter ends would abort the process."""
        if self._thread and self._thread.is_alive():  # a forked child has none
            self._stop.set()
            self._thread.join(GRACE_SECONDS)


def divergence(ahead: int, behind: int) -> Error:
    """Returns the error for two ranks whose logs have different lengths."""
    first, second = sorted((ahead, behind))
    return Error(
        f"INVALID: ranks {first} and {second} made different calls: rank {ahead} has gone on to an "
        f"exchange of attention that rank {behind} has not made, as when one of them skips or "
        f"repeats a layer; {SAME_CALLS}"
    )


def _is_behind(own: Position, other: Position) -> bool:
    return own.comparisons == other.comparisons and own.length < other.length


def _daemon_calls(session: Session) -> int:
    """Returns the number of calls begun that all ranks make in one order."""
    counts = session.ledger.counts
    return sum([counts.get(name, 0) for name in _BLOCKING_CALLS])


def _is_in_call(session: Session) -> bool:
    if not session.lock.acquire(blocking=False):
        return True
    session.lock.release()
    return False
