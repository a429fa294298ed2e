"""Logs long waits, and ends those of ranks that wait for each other.

Each rank counts the operations that it enters, by job and kind. A rank that has waited for some
seconds shares these counts through a store. No rank can go on if every rank waits in an operation
that another one has not entered. Rank 0 checks this and shares the error.

The store is used on a thread that ends with the wait, because a store can block.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import itertools
import json
import logging
import os
import sys
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from seqsync.errors import Error

SHARE_SECONDS = 2.0  # Shorter waits do not use the store.
POLL_SECONDS = 0.5
LOG_SECONDS = 60.0  # Doubles after each message.
_GAP_SECONDS = 2.0  # A call that has not reported a wait for this long has been computing.
_STORE_SECONDS = 5.0  # for the store to answer before a message, and at exit
_KINDS_MAX = 1024
_THREADS_MAX = 4
_GROUPS_MAX = 8  # of ranks in one message

SERVER = "seqsync-reads"  # the thread that serves a rank which reads a sharded tensor alone

_OPEN = "session_open_interruptible"
# The C calls that all ranks make equally often, and the kind that each counts as.
_COUNTED = {"attention_backward_call": "return_publish"} | {
    name: name
    for name in f"""{_OPEN} session_register step_begin step_commit places_chunks kv_publish
    layer_release return_publish gradient_contribute barrier_among broadcast all_reduce
    all_reduce_among all_gather reduce_scatter all_to_all""".split()
}
# The kind that a C call waits for the other ranks to enter.
_AWAITED = _COUNTED | {
    "attention_forward_call": "kv_publish",
    "layer_buffer": "layer_release",
    "layer_wait": "kv_publish",
    "return_wait": "return_publish",
    "bucket_wait": "gradient_contribute",
}
_BACKWARD = "backward()"
_FORWARD = "a forward call"
_ENTRIES = {
    "__init__": "Context()",
    "__exit__": "the end of a step",
    "__torch_function__": "a use of a sharded tensor",
    "_create": "init_process_group()",
}
_OTHER_BACKEND = "the missing ranks may wait in Gloo or NCCL, as when rank 0 validates alone"
_UNSPLIT = (
    "if only some ranks are to call a model or a copy of it, as in validation, put that call "
    "inside `with seqsync.torch.unsplit(model_or_copy)`"
)

log = logging.getLogger("seqsync")
_ledgers: set[Ledger] = set()
_users: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_threads: dict[threading.Thread, threading.Event] = {}


class _Clock:
    """Counts the time for which this process has run, and knows when it last waited for a rank."""

    def __init__(self) -> None:
        self._reading = time.monotonic(), 0.0  # one value, since any thread may replace it
        self._waited_at = -_GAP_SECONDS

    def running_time(self) -> float:
        """Returns seconds that pause while the process is suspended.

        A suspension shows as a gap between two calls, so a wait must call it every second.
        """
        before, paused = self._reading
        now = time.monotonic()
        paused += max(now - before - _GAP_SECONDS, 0)
        self._reading = now, paused
        return now - paused

    def note_wait(self) -> None:
        """Keeps `seqctl` from taking this rank for late, for the next moments."""
        self._waited_at = time.monotonic()

    def is_waiting(self) -> bool:
        return time.monotonic() - self._waited_at < _GAP_SECONDS


_clock = _Clock()
running_time = _clock.running_time
note_wait = _clock.note_wait
is_waiting = _clock.is_waiting


class Need(NamedTuple):
    """A wait ends only after each of `ranks` has entered `kind` `number` times."""

    kind: str
    number: int
    ranks: Sequence[int] | None = None  # all


class State(NamedTuple):
    """What a waiting rank shares."""

    wait: str  # a random ID
    job: str
    need: Need | None  # None if the wait may end in another way
    counts: dict[str, dict[str, int]]
    phase: str
    text: str
    beat: int = 0  # grows while the rank waits
    verdict: tuple[str, list[str]] | None = None  # an error, and the IDs of the waits that it ends

    def has_advanced(self, earlier: State) -> bool:
        """Whether the rank is in another wait than `earlier`, or has entered more operations."""
        return (
            self.wait != earlier.wait
            or self.job != earlier.job
            or self.need != earlier.need
            or self.counts != earlier.counts
        )


class Tally(NamedTuple):
    """The counters of a `Ledger`."""

    collectives: int
    counts: dict[str, int]


class Ledger:
    """The operations that this rank has entered in one job, which belongs to the module `owner`.

    `store` gives the store for states, or None while it is not up. `run` is the prefix of the keys.
    """

    def __init__(
        self, job: str, owner: str, rank: int, size: int, run: str, store: Callable[[], Any] | None
    ) -> None:
        self.job = job
        self.owner = owner
        self.rank = rank
        self.size = size
        self.prefix = f"seqsync/waits/{run}/{size}/"
        self.store = store if size > 1 else None
        self.members: list[int] | None = None  # of the job, unless it has all ranks
        self.counts: dict[str, int] = {}
        self.collectives = 0  # those operations in which all ranks of the job take part
        self.deadline: tuple[float, str] | None = None  # seconds for a wait, and the error's text
        self.check: Callable[[Any], None] | None = None  # with the store; may raise `Error`
        self._has_posts = True
        _ledgers.add(self)

    def enter(self, kind: str) -> int:
        thread = threading.current_thread()
        if (self.store or self in _ledgers) and thread.name != SERVER:
            _users.add(thread)
        number = self.counts[kind] = self.counts.get(kind, 0) + 1
        if len(self.counts) > _KINDS_MAX:  # Other ranks then take all its operations for entered.
            _ledgers.discard(self)
            self.counts = {}
        return number

    def enter_call(self, name: str) -> None:
        if kind := _COUNTED.get(name):
            self.enter(kind)
            self.collectives += 1

    def tally(self) -> Tally:
        return Tally(self.collectives, dict(self.counts))

    def forget_unfinished(self, tallies: Sequence[Tally]) -> None:
        """Takes back the operations that only some ranks had entered when a daemon was lost."""
        self.collectives = min(x.collectives for x in tallies)
        self.counts = {kind: min(x.counts.get(kind, 0) for x in tallies) for kind in self.counts}

    def need_of_call(self, name: str) -> Need | None:
        kind = _AWAITED.get(name)
        return Need(kind, self.counts.get(kind, 0), self.members) if kind else None

    def post(self, key: str, text: str) -> None:
        """Leaves `text` for the other ranks, if the launch has a store."""
        with contextlib.suppress(OSError, RuntimeError):
            if (find := self.store) and (store := find()) is not None:
                store.set(self.prefix + key, text)

    def read_post(self, key: str) -> bytes | None:
        try:
            if self._has_posts and (find := self.store) and (store := find()) is not None:
                return store.get(self.prefix + key) if store.check([self.prefix + key]) else None
        except Error:  # there is no store yet
            pass
        except (OSError, RuntimeError):  # PyTorch would log each further attempt
            self._has_posts = False
        return None

    def close(self) -> None:
        _ledgers.discard(self)
        self.store = None


def collectives_begun(beside: Ledger | None) -> dict[str, int]:
    """Their number in each other job of this process."""
    return {each.job: each.collectives for each in list(_ledgers) if each is not beside}


def collectives_of_all_ranks() -> int:
    """Returns how many this process has begun in the jobs that have all ranks of the launch."""
    return sum(each.collectives for each in list(_ledgers) if each.members is None)


class Wait:
    """One wait. Its thread calls `tick` several times per second, and then `end`."""

    def __init__(self, ledger: Ledger, need: Need | None, operation: str = "") -> None:
        self._ledger = ledger
        self._need = need
        self._operation = operation
        self._start = self._ticked = time.monotonic()
        self._due = LOG_SECONDS
        self._over = threading.Event()
        self._state: State | None = None
        self._waiting: dict[int, State] | None = None  # the ranks that wait, if known
        self._unknown = ""  # why they are unknown
        self._found = 0.0  # when the verdict became known
        self._verdict: tuple[str, list[str]] | None = None

    @property
    def _is_stale(self) -> bool:
        return time.monotonic() - self._ticked > _GAP_SECONDS

    def tick(self) -> Wait:
        """Logs if a message is due, and raises `Error` if no rank can go on. Returns this wait, or
        a new one after a gap."""
        note_wait()
        if self._is_stale:
            return Wait(self._ledger, self._need, self._operation)
        self._ticked = time.monotonic()
        waited = self._ticked - self._start
        if (deadline := self._ledger.deadline) and waited > deadline[0]:
            raise Error(f"rank {self._ledger.rank} has waited {waited:.0f} s {deadline[1]}")
        if waited < SHARE_SECONDS:
            return self
        if not self._state:
            phase, text = _activity(self._ledger.owner, self._operation)
            self._state = State(os.urandom(6).hex(), self._ledger.job, self._need, {}, phase, text)
            self._start_thread()
        self._state = self._state._replace(beat=self._state.beat + 1)
        # The delay lets all ranks read the verdict before one of them exits.
        if self._verdict and self._ticked > self._found + 3 * POLL_SECONDS:
            raise Error(self._verdict[0])
        ready = self._waiting is not None or self._over.is_set()
        if waited >= self._due + (0 if ready else _STORE_SECONDS):
            text = f"rank {self._ledger.rank} has waited {waited:.0f} s in {self._state.text}"
            log.warning("seqsync: %s; %s", text, self._missing(self._state))
            self._due = 2 * waited
        return self

    def end(self) -> Error | None:
        """The error to raise if the wait has failed because another rank has raised it first."""
        self._over.set()
        return Error(self._verdict[0]) if self._verdict else None

    def _start_thread(self) -> None:
        for thread in [thread for thread in list(_threads) if not thread.is_alive()]:
            _threads.pop(thread, None)
        if self._ledger.store and len(_threads) < _THREADS_MAX:
            thread = threading.Thread(target=self._run, name="seqsync-wait", daemon=True)
            with contextlib.suppress(RuntimeError):  # The wait can do without.
                thread.start()
                _threads[thread] = self._over
                return
        self._over.set()

    def _run(self) -> None:
        rounds: deque[dict[int, State]] = deque(maxlen=3)
        with contextlib.suppress(OSError, RuntimeError, ValueError, TypeError):
            while not self._is_stale and (find := self._ledger.store):
                store = find()
                self._unknown = "rank 0 is missing or unreachable; " if store is None else ""
                if store is not None:
                    self._exchange(store, rounds)
                if self._over.wait(POLL_SECONDS):
                    break
        self._waiting = None
        self._over.set()

    def _exchange(self, store: Any, rounds: deque[dict[int, State]]) -> None:
        """Shares this rank's state and reads the others'. `rounds` has the last few readings."""
        ledger = self._ledger
        state = self._share_state(store)
        # Rank 0 looks for a deadlock. The others read only its verdict until a message is due.
        reads_all = ledger.rank == 0 or self._ticked - self._start >= self._due
        states = _read(store, ledger.prefix, range(ledger.size if reads_all else 1))
        if reads_all:
            rounds.append(states)
            waiting = _still_waiting(rounds[0], states)
        else:
            rounds.clear()
            waiting = {}
        self._waiting = waiting if len(rounds) == rounds.maxlen else None

        verdict = states[0].verdict if 0 in states else None
        all_wait = len(waiting) == ledger.size
        if ledger.rank == 0 and all_wait and _is_deadlock(rounds[0], waiting):
            verdict = _explain(waiting), [now.wait for now in waiting.values()]
        if verdict and not self._verdict:
            _, ended_waits = verdict
            if state.wait in ended_waits:
                self._found = time.monotonic()
                self._verdict = verdict

    def _share_state(self, store: Any) -> State:
        """Writes this rank's present state to the store, and returns it."""
        ledger = self._ledger
        assert self._state
        if ledger.check and not self._verdict:
            try:
                ledger.check(store)
            except Error as error:
                self._verdict = str(error), [self._state.wait]
        # While this thread waits, another one may be on its way to the operation that is missing.
        # Autograd's threads, which Python calls dummies, act for the thread that called backward().
        users = [t for t in threading.enumerate() if t in _users and not t.name.startswith("Dummy")]
        state = self._state._replace(
            need=self._need if len(users) <= 1 and ledger in _ledgers else None,
            counts={each.job: dict(each.counts) for each in list(_ledgers)},
            verdict=self._verdict,
        )
        store.set(f"{ledger.prefix}{ledger.rank}", json.dumps(state))
        return state

    def _missing(self, state: State) -> str:
        """Whom this rank waits for, and the likely cause."""
        waiting = self._waiting
        ledger = self._ledger
        if waiting is None:
            whom = f"{self._unknown}`seqctl jobs` shows whom the job waits for"
            return f"{whom}; {_OTHER_BACKEND}; {_UNSPLIT}"
        members = (state.need and state.need.ranks) or range(ledger.size)
        busy = [rank for rank in members if rank not in waiting and rank != ledger.rank]
        elsewhere = {rank: waiting[rank] for rank in _absent(state, waiting)}
        if not busy and not elsewhere:
            return "no rank is missing, so the network or a daemon is slow; see `seqctl status`"
        busy_text = [f"{_subject(busy)} computing, stopped or outside seqsync"] if busy else []
        parts = [f"missing: {_ranks([*busy, *elsewhere])}", *busy_text, *_doings(elsewhere)]
        if busy:  # A wait in another library cannot be told from work.
            parts.append(_OTHER_BACKEND)
        if busy or state.phase == _FORWARD:
            parts.append(_UNSPLIT)
        return "; ".join(parts)


def _read(store: Any, prefix: str, ranks: Iterable[int]) -> dict[int, State]:
    keys = {rank: f"{prefix}{rank}" for rank in ranks}
    return {r: State(*json.loads(store.get(key))) for r, key in keys.items() if store.check([key])}


def _still_waiting(earlier: dict[int, State], states: dict[int, State]) -> dict[int, State]:
    """Returns the states whose beat has changed since `earlier`.

    An ended wait, a stopped rank and an earlier attempt of the run leave a constant state.
    """
    return {
        rank: now
        for rank, now in states.items()
        if rank in earlier and now.beat != earlier[rank].beat
    }


def _is_deadlock(earlier: dict[int, State], waiting: dict[int, State]) -> bool:
    """Whether no rank has advanced since `earlier`, and each waits for one that waits elsewhere."""
    if any(now.has_advanced(earlier[rank]) for rank, now in waiting.items()):
        return False
    return all(_absent(now, waiting) for now in waiting.values())


def _absent(state: State, states: dict[int, State]) -> list[int]:
    """The ranks of `states` that have not entered the operation that `state` waits in."""
    if not state.need:
        return []
    kind, number, ranks = state.need
    # A rank without counts has not joined the job yet, or else has left it.
    default = {} if kind == _OPEN else {kind: number}
    return [
        rank
        for rank in ranks or states
        if rank in states and states[rank].counts.get(state.job, default).get(kind, 0) < number
    ]


def _activity(owner: str, operation: str) -> tuple[str, str]:
    """The phase of the calling thread, and its description in terms of the user's script."""
    phase = _BACKWARD if threading.current_thread().name.startswith("Dummy") else ""
    entry = place = ""
    for frame, line in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        code = frame.f_code
        package = module.partition(".")[0]
        if module == "torch.autograd" and code.co_name in ("backward", "grad"):
            phase = _BACKWARD
        elif module == "seqsync.torch._models.wrap":
            phase = phase or _FORWARD
        elif package == "seqsync" and not place:
            entry = code.co_name
        elif not place and package not in {"torch", *sys.stdlib_module_names}:
            if "-packages/" not in code.co_filename:
                place = f" at {os.path.basename(code.co_filename)}:{line}"
    if operation:
        return phase, f"torch.distributed.{operation}()" + (phase and f" in {phase}") + place
    call = phase or _ENTRIES.get(entry, "a seqsync call" if entry[:1] == "_" else f"{entry}()")
    return phase, call + (f" of {owner}" if owner not in ("", "Module") else "") + place


def _ranks(ranks: Iterable[int]) -> str:
    """Such as "rank 1" or "ranks 0-2,5"."""
    ordered = sorted(ranks)
    groups = itertools.groupby(enumerate(ordered), lambda pair: pair[1] - pair[0])
    runs = [[rank for _, rank in group] for _, group in groups]
    text = ",".join(f"{run[0]}-{run[-1]}" if run[1:] else f"{run[0]}" for run in runs)
    return f"ranks {text}" if ordered[1:] else f"rank {text}"


def _subject(ranks: list[int]) -> str:
    return f"{_ranks(ranks)} {'are' if ranks[1:] else 'is'}"


def _doings(states: dict[int, State]) -> list[str]:
    several = len({state.job for state in states.values()}) > 1
    groups: dict[str, list[int]] = {}
    for rank, state in states.items():
        text = f"{state.text} (job {state.job})" if several else state.text
        groups.setdefault(text, []).append(rank)
    return [f"{_subject(ranks)} in {text}" for text, ranks in groups.items()][:_GROUPS_MAX]


def _explain(states: dict[int, State]) -> str:
    parts = _doings(states)
    others = [rank for rank, state in states.items() if state.phase != _BACKWARD]
    if 0 < len(others) < len(states):
        parts.append(
            f"{_ranks(others)} may have skipped a backward pass, or caught an exception in it such "
            "as a failed allocation"
        )
    parts.append("give all ranks as many batches, and make the same calls on each")
    if any(state.phase == _FORWARD for state in states.values()):
        parts.append(_UNSPLIT)
    return "INVALID: the ranks wait for each other: " + "; ".join(parts)


@atexit.register
def _join_threads() -> None:
    """A thread that is inside PyTorch when the interpreter ends would abort the process."""
    for thread, over in list(_threads.items()):
        over.set()
        thread.join(_STORE_SECONDS)


os.register_at_fork(after_in_child=_threads.clear)
