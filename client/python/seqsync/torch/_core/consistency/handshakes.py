"""Lets the ranks find out whether they are at the same place in the script.

Between two calls of a model, one rank may do what the others do not:

    logits = model(ids).logits      # each rank has a shard
    if rank() == 0:
        print(logits.mean())        # needs the shards of all ranks
    dist.barrier()

So ranks say what they are about to do, in a *handshake*: an all-gather of a few numbers. A rank
joins one before it uses a sharded tensor, and before a forward pass, a backward pass and its exit.

Above, rank 1 is in the barrier and joins no handshake. Rank 0 then posts in the launcher's store
how many collectives it has begun. A background thread of rank 1 sees that its own process has begun
one more, and so has passed the line at which rank 0 waits. That thread joins the handshake instead.
"""

from __future__ import annotations

import abc
import contextlib
import enum
import gc
import json
import os
import threading
import time
import weakref
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from seqsync import _session, _waits
from seqsync._holds import gate
from seqsync.errors import Error
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._internals import compat
from seqsync.torch._transport.host import HostTransport

ABSENCE_SECONDS = (
    30.0  # after which a rank that has not joined a handshake counts as being elsewhere
)
_POLL_SECONDS = 0.05
_JOIN_SECONDS = 5.0
_COLLECT_SECONDS = 1.0  # for a poll to end; it may wait for another rank
_MARKER = 0x726F756E64  # tells a handshake from other all-gathers of as many numbers


class Intent(enum.IntEnum):
    """Why a rank joins a handshake."""

    USE = 0  # it is about to use a sharded tensor
    CONTINUE = 1  # it goes on with a pass of the model once no rank needs its shards
    CALL = 2  # likewise, with a direct call of a submodule
    EXIT = 3
    AWAY = 4  # its script is elsewhere, and the background thread answers


# How long a rank waits in a handshake before it asks the background threads of the others.
_POST_AFTER_SECONDS = {Intent.USE: _POLL_SECONDS, Intent.EXIT: 2.0, Intent.CALL: 10.0}


class Message(NamedTuple):
    intent: Intent
    digest: int  # of what the rank is about to do
    inventory: int  # a checksum of the names of its sharded tensors


class _Waiting(NamedTuple):
    intent: Intent
    handshake: int
    since: float


class Handshakes(abc.ABC):
    """The handshakes of one context. A subclass knows the tensors, and settles a disagreement."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.is_needed = False  # whether some rank may hold a sharded tensor; equal on all ranks
        self.expects_absence = False  # of some rank at the next call, so all should notice it soon
        self.has_averaged = False  # DDP has, since all ranks last met for a training call
        self.in_hook = False  # of the script, which may wait for other ranks in its own way
        self._key = 0  # in the store. It is random, since a restarted run may find the old store.
        self._count = 0
        self._waiting: _Waiting | None = None
        self._latest_time = time.monotonic()
        self._polled_time = 0.0
        self._begun_before: dict[str, int] = {}  # collectives, when all ranks last agreed
        runtime.jobs.before_collective = self.before_collective

    @abc.abstractmethod
    def serve(self, intent: Intent) -> None:
        """Sends this rank's shards to the ranks that read them, until none does. Collective."""

    @abc.abstractmethod
    def serve_in_background(self) -> None:
        """Joins one handshake as `AWAY`. The script runs meanwhile, so no tensor may change."""

    @property
    def name(self) -> str:
        return self.runtime.jobs.name

    @property
    def _session(self) -> _session.Session:
        return self.runtime.jobs.current.session

    def exclusive(self) -> contextlib.AbstractContextManager[object]:
        """Keeps the background thread out of a handshake and of the transfers that follow it."""
        return self._session.lock

    def before_collective(self, intent: Intent = Intent.CONTINUE) -> None:
        """Precedes the first collective of a pass, which no rank that still reads could match."""
        if self._session.closed:
            self.is_needed = False
        elif self.is_needed or intent == Intent.CALL:
            self.serve(intent)

    def require(self) -> None:
        """Notes that the script has got a sharded tensor."""
        self.is_needed = True
        if not self.runtime.min_ranks:
            self._session.before_finish = weakref.WeakMethod(self._before_exit)

    def note_average(self) -> None:
        self.has_averaged = True

    def _before_exit(self) -> None:
        self.before_collective(Intent.EXIT)

    def exchange(self, message: Message) -> list[Message]:
        """Runs a handshake, and returns the message of each rank."""
        ledger = self._session.ledger
        is_elastic = bool(self.runtime.min_ranks)
        if message.intent in (Intent.USE, Intent.EXIT) and not is_elastic:
            ledger.deadline = 2 * ABSENCE_SECONDS, "for the other ranks"
        key = self._key or int.from_bytes(os.urandom(7), "little")
        self._waiting = _Waiting(message.intent, self._count, time.monotonic())
        try:
            rows = self.runtime.group.numbers(_MARKER, key, self._count, *message)
        finally:
            self._waiting = None
            ledger.deadline = None
        markers, keys, counts, intents, digests, inventories = zip(*rows, strict=True)
        if set(markers) != {_MARKER}:
            raise Error("INVALID: the ranks made different calls")
        self._key = keys[0]
        self._count = max(counts) + 1  # they may differ after an error
        self._latest_time = time.monotonic()
        if len(set(intents)) == 1 and (message.intent != Intent.CALL or len(set(digests)) == 1):
            self._begun_before = self._collectives_begun()
        if len(rows) > 1 and not is_elastic:  # an elastic job has nothing else to wait in
            _background.add(self)
        return list(map(Message, map(Intent, intents), digests, inventories))

    def gather_on_host(self, rows: Tensor, counts: Sequence[int]) -> Tensor:
        """An all-gather through the daemon, since a rank's GPU may be waiting in NCCL."""
        return HostTransport(self.runtime.jobs.current).all_gather(rows, counts)

    # The rest runs on the background thread.

    def _collectives_begun(self) -> dict[str, int]:
        """Counts the collectives of each process group, and of each other job of seqsync."""
        return compat.collectives_begun() | _waits.collectives_begun(self._session.ledger)

    def _progress(self) -> dict[str, int]:
        """Counts the collectives that have begun since all ranks last agreed."""
        begun = self._collectives_begun()
        return {name: count - self._begun_before.get(name, 0) for name, count in begun.items()}

    def poll(self) -> None:
        """Asks the other ranks to join the handshake in which this one waits, or joins theirs."""
        runtime = self.runtime
        in_pass = runtime.backward.is_running or runtime.in_step_block
        if self._session.closed or (in_pass and not self.in_hook):
            return  # there, all ranks come to each handshake by themselves
        now = time.monotonic()
        if waiting := self._waiting:
            self._post(waiting, now - waiting.since)
            return
        idle = now - self._latest_time
        if idle < ABSENCE_SECONDS and not any(self._progress().values()):
            return
        # All ranks share one store, so it is asked less often if no read is likely.
        is_likely = self.is_needed or self.expects_absence or self.has_averaged
        interval = min(idle / 10, 1.0) if is_likely else 5.0
        if now - max(self._polled_time, self._latest_time) >= interval:
            self._polled_time = now
            self._answer()

    def _post(self, waiting: _Waiting, seconds: float) -> None:
        """Tells the other ranks, through the store, where this one has waited for `seconds`."""
        is_call = waiting.intent == Intent.CALL
        is_late = seconds >= _POST_AFTER_SECONDS.get(waiting.intent, float("inf"))
        is_late |= is_call and self.expects_absence
        # A rank that has begun the average of this rank's gradients cannot come to this call.
        precedes_average = is_call and not self.has_averaged and seconds >= _POLL_SECONDS
        if not (is_late or precedes_average):
            return
        if time.monotonic() - self._polled_time < min(seconds / 10, 1.0):
            return
        self._polled_time = time.monotonic()
        post = {
            "handshake": waiting.handshake,
            "progress": self._progress() if is_late else {},
            "precedes_average": precedes_average,
            # A rank may take any time to reach a call, as when it loads data.
            "is_overdue": seconds > ABSENCE_SECONDS and not is_call,
        }
        self._session.ledger.post(f"handshake/{self._key}", json.dumps(post))

    def _answer(self) -> None:
        """Joins a posted handshake, if the script has passed it or has stayed away for too long."""
        text = self._session.ledger.read_post(f"handshake/{self._key}")
        if text is None or not gate.is_passable():
            return
        post = json.loads(text)
        progress = self._progress()
        is_ahead = any(progress.get(name, 0) > count for name, count in post["progress"].items())
        is_ahead |= self.has_averaged and post["precedes_average"]
        lock = self._session.lock
        if (is_ahead or post["is_overdue"]) and lock.acquire(blocking=False):
            try:
                if post["handshake"] == self._count:  # or the script has joined it meanwhile
                    self.serve_in_background()
            except Exception as error:
                if not (self._session.on_reconnect and self._session.has_lost_daemon()):
                    self._session.fail(error)
            finally:
                lock.release()


class _Background:
    """The one thread that polls for all contexts of the process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._polled: weakref.WeakValueDictionary[int, Handshakes] = weakref.WeakValueDictionary()
        self.polling = threading.RLock()
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def add(self, handshakes: Handshakes) -> None:
        self._polled[id(handshakes)] = handshakes
        if self._thread is None and threading.main_thread().is_alive():
            self._thread = threading.Thread(target=self._run, name=_waits.SERVER, daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(_POLL_SECONDS):
            with self.polling:
                self._poll_all()

    def _poll_all(self) -> None:
        for reference in self._polled.valuerefs():
            if handshakes := reference():
                with contextlib.suppress(RuntimeError):  # the script has destroyed a process group
                    handshakes.poll()

    def stop(self) -> None:
        """A thread that is inside PyTorch when the interpreter ends would abort the process."""
        self._stopped.set()
        if self._thread:
            self._thread.join(_JOIN_SECONDS)


_background = _Background()
_session.after_exit.append(_background.stop)
os.register_at_fork(after_in_child=_background.reset)


def collect_garbage() -> None:
    """Runs Python's collector between two polls, since a poll keeps its model alive."""
    with contextlib.ExitStack() as stack:
        if _background.polling.acquire(timeout=_COLLECT_SECONDS):
            stack.callback(_background.polling.release)
        gc.collect()
