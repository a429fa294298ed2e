"""Calls the other ranks away from a wait for this one, so that they can serve its call.

    if rank == 0:
        validate(model)     # has a call that does not fit one GPU
    dist.barrier()          # The other ranks wait here.

Note [Waiting ranks]
No turn can run behind a collective that only some ranks have begun. But a meeting before each such
collective would cost every job time. So a rank begins its wait as usual, and only notes where it
is. The thread of offers.py posts that, and looks for a *request* while the wait lasts.

It accepts one if its rank waits at the very collective that the requesting rank would begin next.
Once all have accepted, that rank *joins* the wait, and so ends it. The others serve its call, and
then begin their wait again. Until all have accepted, any rank may cancel, and nothing has changed.

A rank may pass one of DDP's broadcasts without the missing rank. So a request lists all places up
to the meeting of the training call, and each rank joins those that it has not reached.
"""

from __future__ import annotations

import functools
import json
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import torch.distributed as dist

from seqsync import _waits
from seqsync.torch._split import phases
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.waiting import offers
from seqsync.torch._split.waiting.offers import Place

T = TypeVar("T")
Locate = Callable[[], Place]  # A place gets another name once its model has a job.

ANSWER_SECONDS = 30.0  # for a rank that has accepted a request
_VAIN_REQUESTS_MAX = 3  # in a row, each of which leaves the next a quarter of its time
_LOOK_SECONDS_MAX = 0.25  # between two looks for a request, on up to 250 ranks
_LOOK_SECONDS_FOR_RANK = 0.001  # All ranks share one store.


class HelpRequest(NamedTuple):
    """Asks the others of `size` ranks to leave their `places`. It is stored as JSON."""

    key: str  # of a counter in the store. Each rank adds 1 to accept, and `size + 1` as it leaves.
    owner: int
    size: int
    places: list[Place]
    progress: dict[str, int]
    model: str

    def tally(self, added: int = 0) -> tuple[int, int]:
        """Returns how many ranks have left, and how many have accepted."""
        return divmod(int(offers.shared_store().add(self.key, added)), self.size + 1)

    def leave(self) -> bool:
        """Returns whether all ranks have accepted. If not, this cancels the request."""
        return self.tally(self.size + 1)[1] == self.size

    def await_others(self) -> bool:
        """Returns whether all ranks have left their wait, so that none has an open offer."""
        return _until(lambda: self.tally()[0] == self.size, ANSWER_SECONDS)


class _Passed(NamedTuple):
    """Describes a collective of DDP's `call` that this rank has passed, perhaps before others."""

    call: weakref.ref[CallState]
    wait: offers.Wait
    progress_after: dict[str, int]
    repeat: Callable[[], object]


class _Rank:
    """Holds the wait of this rank's main thread."""

    def __init__(self) -> None:
        # It gets an accepted request, and the places of that which this rank has not reached.
        self.serve: Callable[[HelpRequest, Sequence[Place]], None] | None = None
        self.has_transfers = False  # since the latest barrier. A turn might wait behind a `send`.
        # The earlier waits of the same call, the place, the collectives begun, and the time
        self._present: tuple[list[_Passed], Locate, dict[str, int], float] | None = None
        self._passed: list[_Passed] = []
        self._accepted: HelpRequest | None = None
        self._reached = 0  # the number of its places at which this rank has waited
        self._latest_key = ""  # of a request that it has accepted, which it may do only once
        self._lock = threading.Lock()  # It is held for two uses of the store.
        self._looked_at = 0.0
        self._vain_requests = 0

    # A waiting rank

    def wait(
        self,
        locate: Locate,
        operation: Callable[[], T],
        call: CallState | None = None,
        count: Callable[[], dict[str, int]] = offers.progress,
    ) -> T:
        """Runs `operation`, and again after each call that this rank serves.

        Args:
            locate: Returns the place of this wait.
            operation: Needs all ranks of that place.
            call: That of DDP, if the operation is one of its broadcasts.
            count: Returns the collectives begun, at least in the groups that the operation uses.
        """
        if self.serve is None or self.has_transfers or self._present or not _is_in_script():
            return operation()
        while True:
            begun = count()
            passed = self._take_passed(begun) if self._passed else []
            self._present = passed, locate, begun, time.monotonic()
            try:
                result = operation()
            finally:
                with self._lock:
                    self._present = None
                    request, self._accepted = self._accepted, None
                is_called = request and request.leave()
            if not (request and is_called):
                break
            reached = self._reached
            self.serve(request, request.places[reached:])
            for x in passed[len(passed) + 1 - reached :]:
                x.repeat()
        if call and (after := count()) != begun:
            repeat = functools.partial(self.wait, locate, operation, call)
            self._passed = [*passed, _Passed(weakref.ref(call), (locate(), begun), after, repeat)]
        return result

    @property
    def waits(self) -> list[offers.Wait]:
        """Describes the present wait. The thread of offers.py does that, so it delays no rank."""
        if (present := self._present) is None:
            return []
        passed, locate, begun, _ = present
        return [*(x.wait for x in passed), (locate(), offers.progress() | begun)] if begun else []

    def _take_passed(self, progress: dict[str, int]) -> list[_Passed]:
        """Returns those collectives, if neither another nor the script's code has run since."""
        passed, self._passed = self._passed, []
        if passed[-1].progress_after != progress:
            return []
        call = phases.of_thread(Phase.IN_DDP, Phase.AS_SCRIPT)
        return passed if call and call is passed[-1].call() else []

    def is_called(self) -> bool:
        """Returns whether all have accepted a request. An offer then ends its wait by itself."""
        request = self._accepted
        return request is not None and request.tally()[1] == request.size

    def look(self) -> None:
        """Accepts a request that matches the present wait. The thread of offers.py calls this."""
        present, now = self._present, time.monotonic()
        if present is None:
            return
        interval = min((now - present[-1]) / 10, _LOOK_SECONDS_MAX)
        if now - self._looked_at < max(interval, dist.get_world_size() * _LOOK_SECONDS_FOR_RANK):
            return
        self._looked_at = now
        request = _posted_request()
        if request is None or request.key == self._latest_key:
            return
        places = offers.places_ahead(self.waits, request.progress)
        is_asked = dist.get_rank() // request.size == request.owner // request.size
        if is_asked and places and places == request.places[: len(places)]:
            with self._lock:
                is_free = self._accepted is None or _is_cancelled(self._accepted)
                if self._present is present and is_free:
                    request.tally(1)
                    self._accepted, self._latest_key = request, request.key
                    self._reached = len(places)

    # The rank with the call

    def ask(
        self, places: list[Place], model: str, join: Callable[[], None], is_urgent: bool
    ) -> bool:
        """Returns whether the others have left their `places`, in which `join` takes part."""
        size = max(size for _, size in places)
        seconds = offers.WAIT_SECONDS / 4**self._vain_requests
        deadline = _waits.running_time() + (offers.LONG_WAIT_SECONDS if is_urgent else seconds)
        while (seconds := deadline - _waits.running_time()) > 0:  # A rank may move on, and cancel.
            key = f"request/{os.urandom(8).hex()}"
            request = HelpRequest(key, dist.get_rank(), size, places, offers.progress(), model)
            _post(request, seconds)
            if request.leave():
                self._vain_requests = 0
                join()
                return request.await_others()
            if _posted_request() != request:  # Another rank needs the others too.
                return False
        self._vain_requests = min(self._vain_requests + 1, _VAIN_REQUESTS_MAX)
        return False


def _post(request: HelpRequest, seconds: float) -> None:
    """Posts `request` in the place of any other, and accepts it if all others do in time."""
    store = offers.shared_store()
    others = request.size - 1
    store.set("request", json.dumps(request))
    _until(lambda: store.add(request.key, 0) >= others or _posted_request() != request, seconds)
    store.compare_set(request.key, str(others), str(request.size))


def _posted_request() -> HelpRequest | None:
    fields = json.loads(offers.shared_store().compare_set("request", "", "false"))
    if not fields:
        return None
    request = HelpRequest(*fields)
    return request._replace(places=[(name, size) for name, size in request.places])


def _is_cancelled(request: HelpRequest) -> bool:
    left, accepted = request.tally()
    return left > 0 and accepted < request.size


def _is_in_script() -> bool:
    is_main = threading.get_ident() == threading.main_thread().ident
    return is_main and phases.outside_pass.is_set() and not phases.is_in_backward()


def _until(is_done: Callable[[], bool], seconds: float) -> bool:
    start = _waits.running_time()
    while not is_done():
        waited = _waits.running_time() - start
        if waited > seconds:
            return False
        offers.pause(waited)
    return True


rank = _Rank()
