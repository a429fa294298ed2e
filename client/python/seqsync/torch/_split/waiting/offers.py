"""Finds out whether all ranks make a call that one of them may make alone.

Note [Offers]
A collective would hang if a rank never came. So a rank *offers* its call: it adds one to a counter
in the launcher's store. Once all ranks have done so, the offer is accepted. Until then, a rank may
*withdraw* its offer by a compare-and-set. So all ranks get the same answer, and none can hang.

A thread of each rank posts how many collectives that rank has begun. A rank that has begun one more
than the offering rank has passed the call, and so has a rank that has ended. Only a rank that shows
no such sign, as when it waits for a file, is waited for by the clock.

Offers match by their line, so that one rank's sample does not take the place of a common call.
If ranks offer one module at different lines, a call that fits whole gives way. If none does, they
are taken for the same call.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import json
import math
import os
import threading
import time
import zlib
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

import torch.distributed as dist

from seqsync import _patches, _waits
from seqsync._launching import attempt
from seqsync.errors import Error
from seqsync.torch._internals import compat
from seqsync.torch._split import phases

WAIT_SECONDS = 5.0  # for a rank that shows no sign
LONG_WAIT_SECONDS = 300.0  # likewise, if the call is unlikely to fit whole
_POST_SECONDS = 0.012  # between two looks at this rank's counts
_POST_SECONDS_IN_PASS = 0.25  # each look takes the GIL from the thread that runs the model
_FOR_RANK_0_SECONDS = 0.5  # that another rank waits with a message
_TIMEOUTS_MAX = 3  # in a row at one line, for a rank that has come there before
_REMEMBERED = 64  # lines, and kinds of calls

Place = tuple[str, int]  # at which a rank waits: its name, and the number of ranks that it needs
Wait = tuple[Place, dict[str, int]]  # with the collectives that the rank had begun before


class Waiter(Protocol):
    """Stands for the waiting rank of idle.py."""

    @property
    def waits(self) -> Sequence[Wait]: ...

    def look(self) -> None: ...

    def is_called(self) -> bool: ...


class OfferResult(NamedTuple):
    """Says whether all ranks have made an offer, and whether any of them needs a turn."""

    why_alone: str | None = None
    needs_turns: bool = False
    may_be_late: bool = False  # a missing rank has shown no sign, and so may still come
    other_place: str | None = None  # at which another rank offers the same kind of call
    places: Sequence[Place] = ()  # at which a missing rank waits for this one


class _Open(NamedTuple):
    """Describes an open offer. If two ranks have different ones, the lesser is withdrawn."""

    was_accepted: bool  # an earlier one with its key
    is_needed: bool  # unlike a call of the script that fits whole
    is_of_other_rank: bool  # than rank 0, which makes most lone calls
    kind: str
    place: str
    full_count: int  # of the counter, once all ranks have come

    @property
    def key(self) -> str:
        return f"{self.kind}/{self.place}"


class _Offers:
    """Holds what this process remembers of its offers, and posts its progress."""

    def __init__(self) -> None:
        self._waiter: Waiter | None = None
        self._reset(can_offer=True)

    def _reset(self, can_offer: bool) -> None:
        self._can_offer = can_offer
        self._starts = 0
        self._open: _Open | None = None
        self._sites: deque[int] = deque(maxlen=_REMEMBERED)  # where this rank has made offers
        self._timeouts: deque[int] = deque(maxlen=_REMEMBERED)  # the site of each
        self._accepted: deque[str] = deque(maxlen=_REMEMBERED)
        self._posted: object = None
        self._lock = threading.RLock()  # it is held for one write to the store
        self._is_stopped = False
        self._wake = threading.Event()  # has the thread post at once
        self._has_posted = threading.Event()
        self._thread: threading.Thread | None = None

    def after_fork(self) -> None:
        """Keeps a child of a rank, such as a loader's worker, away from that rank's store."""
        self._reset(can_offer=not dist.is_initialized())

    def are_possible(self) -> bool:
        """Returns whether this process is a rank. From then on, it posts its progress."""
        if not (self._can_offer and dist.is_initialized() and dist.get_world_size() > 1):
            return False
        if attempt.is_lone_child():
            return False
        if self._thread is None and threading.main_thread().is_alive():
            self._thread = threading.Thread(target=self._run, name="seqsync offers", daemon=True)
            self._thread.start()
            atexit.register(self.stop)  # Since Python 3.13, a forked rank loses earlier handlers.
            _patches.group_functions.wrap(self._change_group)
        return True

    def set_waiter(self, waiter: Waiter) -> None:
        self._waiter = waiter

    def note_start(self) -> None:
        """Counts the start of a model's job, which waits for all ranks like a collective."""
        self._starts += 1

    def _change_group(self, original: Any, group: object, *args: Any, **kwargs: Any) -> Any:
        self._note_end(group)
        return original(group, *args, **kwargs)

    def _note_end(self, group: object) -> None:
        """Tells the others if the default `group` ends, after which this rank comes to no call.

        The thread does that, since a store whose host is lost blocks until TCP gives up.
        """
        is_running = self._can_offer and self._thread and not self._is_stopped
        if is_running and group is not None and group is dist.group.WORLD:
            self._starts += 1
            self._has_posted.clear()
            self._wake.set()
            self._has_posted.wait(WAIT_SECONDS)

    # Offering

    def offer(
        self,
        kind: str,
        size: int,
        needs_turns: bool,
        seconds: float,
        line: str | None = None,
        place: str = "",
    ) -> OfferResult:
        """Offers a call, and waits until that is accepted or withdrawn.

        Args:
            kind: Is equal on the ranks that make the same call.
            size: The number of ranks that must come: those of a group, or all.
            needs_turns: False if this rank's call fits whole. If any rank passes True, all must
                meet in a collective before their next offer of this kind.
            seconds: The longest wait for a rank that shows no sign.
            line: That of the call. With it, a wait that was in vain there is not repeated.
            place: The line by which offers of one kind match.
        """
        first = dist.get_rank() // size * size
        ranks = range(first, first + size)
        site = zlib.crc32(f"{os.path.basename(line)} {kind}".encode()) if line else None
        if site is not None and site not in self._sites:
            self._sites.append(site)
        try:
            result = OfferResult(other_place=os.path.basename(place))
            for _ in ranks:
                if result.other_place is None:
                    break
                own = self._enter(f"{size}/{first}/{kind}", result.other_place, size, needs_turns)
                result = self._await_answer(own, ranks, seconds, site)
        except dist.DistError:
            self._can_offer = False  # PyTorch would log each further attempt
            return OfferResult("the process with the launcher's store has ended")
        if not result.why_alone:
            self._timeouts = deque((x for x in self._timeouts if x != site), _REMEMBERED)
            if own.key not in self._accepted:
                self._accepted.append(own.key)
        return result

    def _enter(self, kind: str, place: str, size: int, needs_turns: bool) -> _Open:
        """Adds this rank to the counter."""
        store = shared_store()
        key = f"{kind}/{place}"
        if needs_turns:  # before the offer, so that every rank sees it
            store.set(f"{key}/long", str(store.add(key, 0) // size))
        count = store.add(key, 1)
        full_count = math.ceil(count / size) * size
        is_needed = needs_turns or not place
        own = _Open(key in self._accepted, is_needed, dist.get_rank() > 0, kind, place, full_count)
        self._open = own if count < full_count else None
        return own

    def _await_answer(
        self, own: _Open, ranks: range, seconds: float, site: int | None
    ) -> OfferResult:
        if self._open:
            try:
                withdrawal = self._wait(own, ranks, seconds, site)
            finally:
                is_withdrawn = self._close(own)
            if withdrawal and is_withdrawn:
                return withdrawal
        return OfferResult(needs_turns=_needs_turns(own, len(ranks)))

    def _wait(
        self, own: _Open, ranks: range, seconds: float, site: int | None
    ) -> OfferResult | None:
        """Returns None once all ranks have come, or else the reason to withdraw."""
        store = shared_store()
        start = _waits.running_time()
        peers = itertools.cycle(rank for rank in ranks if rank != dist.get_rank())
        progress = self.progress()
        timeouts = 0 if site is None else self._timeouts.count(site)
        while store.add(own.key, 0) < own.full_count:
            if self._waiter and self._waiter.is_called():
                return OfferResult("this rank serves the call of another")
            rank = next(peers)
            post = store.compare_set(f"rank/{rank}", "", "[{}, null, [], []]")
            counts, other, sites, waits = json.loads(post)
            places = places_ahead(waits, progress)
            if any(counts.get(name, 0) > count for name, count in progress.items()):
                return OfferResult(f"rank {rank} has gone on without it", places=places)
            if other and _must_give_way(own, other := _Open(*other)):
                place = other.place if own.is_needed and other.kind == own.kind else None
                why = f"rank {rank} makes another call"
                return OfferResult(why, other_place=place, places=places)
            waited = _waits.running_time() - start
            if waited > seconds and site is not None:
                self._timeouts.append(site)
            if waited > seconds or timeouts >= (_TIMEOUTS_MAX if site in sites else 1):
                return OfferResult(f"a rank has not come within {seconds:.0f} s", may_be_late=True)
            pause(waited)
        return None

    def _close(self, own: _Open) -> bool:
        """Withdraws the offer, and returns False if the last rank has come first."""
        store = shared_store()
        self._open = None
        # Each withdrawal writes its own text for the number, to tell whose write has succeeded.
        spaces = " " * (dist.get_rank() + 1)
        seen = store.get(own.key).decode()
        while int(seen) < own.full_count:
            wanted = f"{spaces}{int(seen) - 1}"
            seen = store.compare_set(own.key, seen, wanted).decode()
            if seen == wanted:
                self._post()
                return True
        return False

    def has_been_long(self, name: str, is_long: bool) -> bool:
        """Returns whether any rank has had a long call of a model with this `name`."""
        try:
            return bool(shared_store().add(f"long/{name}", int(is_long)))
        except dist.DistError:
            self._can_offer = False
            return False

    def is_first_with(self, message: str) -> bool:
        """Returns whether no rank has had this `message` yet. Many logs show only rank 0's."""
        if not self._can_offer:
            return True
        key = f"message/{zlib.crc32(message.encode(errors='replace'))}"
        deadline = time.monotonic() + (_FOR_RANK_0_SECONDS if dist.get_rank() else 0)
        try:
            while time.monotonic() < deadline and not shared_store().add(key, 0):
                time.sleep(_POST_SECONDS)
            return bool(shared_store().add(key, 1) == 1)
        except dist.DistError:
            return True

    def are_equal(self, value: int) -> bool:
        """Returns whether all ranks pass the same `value`. It follows an accepted offer of all."""
        size = dist.get_world_size()
        shared_store().set(f"value/{dist.get_rank()}", str(value))
        if self.offer("comparison", size, False, LONG_WAIT_SECONDS).why_alone:
            return False
        return len(set(shared_store().multi_get([f"value/{rank}" for rank in range(size)]))) == 1

    def vote(self, flag: bool) -> bool:
        """Returns whether any rank passes True. Unlike a collective, it outlasts a failed job."""
        size = dist.get_world_size()
        own = self._enter("vote", "", size, flag)
        self._open = None
        seconds = max(compat.group_timeouts(), default=LONG_WAIT_SECONDS)
        start = _waits.running_time()
        while shared_store().add(own.key, 0) < own.full_count:
            waited = _waits.running_time() - start
            if waited > seconds:
                raise Error(f"a rank has not reached the next layer in {seconds:.0f} s", "TIMEOUT")
            pause(waited)
        return _needs_turns(own, size)

    # Posting

    def progress(self) -> dict[str, int]:
        own = {"starts": self._starts}
        return compat.collectives_begun() | _waits.collectives_begun(None) | own

    def _state(self) -> object:
        waits = self._waiter.waits if self._waiter else ()
        return self.progress(), self._open, list(self._sites), waits

    def _post(self) -> None:
        with self._lock:
            state = self._state()
            if state != self._posted:
                shared_store().set(f"rank/{dist.get_rank()}", json.dumps(state))
                self._posted = state

    def _run(self) -> None:
        """Posts a state once it has lasted. A rank that has gone on alone must soon wait."""
        previous = None
        while self._can_offer and not self._is_stopped:
            if self._wake.wait(_POST_SECONDS):
                self._wake.clear()
                with contextlib.suppress(RuntimeError, ValueError):  # the store has ended first
                    if not self._is_stopped:
                        self._post()
                self._has_posted.set()
                continue
            phases.outside_pass.wait(_POST_SECONDS_IN_PASS)  # in which no rank of its group offers
            with contextlib.suppress(RuntimeError, ValueError):  # the script has ended its group
                state = self._state()
                if state == previous:
                    try:
                        if state != self._posted:
                            self._post()
                        if self._waiter:
                            self._waiter.look()
                    except dist.DistError:
                        self._can_offer = False
                previous = state
        self._has_posted.set()

    def stop(self) -> None:
        """Ends the thread, which would abort the process if it were inside PyTorch at the exit."""
        self._note_end(dist.group.WORLD)
        self._is_stopped = True
        self._wake.set()
        if self._thread:
            self._thread.join(WAIT_SECONDS)


def places_ahead(waits: Sequence[Wait], progress: dict[str, int]) -> list[Place]:
    """Returns the places of another rank's `waits`, from the one that follows this `progress`."""
    for i, (_, before) in enumerate(waits):
        if all(before.get(name, count) == count for name, count in progress.items()):
            return [(name, size) for (name, size), _ in waits[i:]]
    return []


def pause(waited: float) -> None:
    _waits.note_wait()
    time.sleep(min(0.0002 + waited / 20, 0.05))


def _needs_turns(accepted: _Open, size: int) -> bool:
    latest_long = int(shared_store().compare_set(f"{accepted.key}/long", "", "-1"))
    return latest_long == accepted.full_count // size - 1


def _must_give_way(own: _Open, other: _Open) -> bool:
    if other.key == own.key or other < own:
        return False
    return bool(
        shared_store().add(other.key, 0) < other.full_count
    )  # or else that post is outdated


def shared_store() -> Any:
    """Returns the script's store. torchrun may keep its contents over a restart."""
    return compat.store_for(f"offers/{attempt.name}")


_offers = _Offers()
are_possible = _offers.are_possible
note_start = _offers.note_start
set_waiter = _offers.set_waiter
progress = _offers.progress
offer = _offers.offer
has_been_long = _offers.has_been_long
is_first_with = _offers.is_first_with
are_equal = _offers.are_equal
vote = _offers.vote
os.register_at_fork(after_in_child=_offers.after_fork)
