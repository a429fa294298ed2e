"""Calls the other ranks away from a wait for this one, so that they can serve its call.

    if rank == 0:
        validate(model)     # has a call that does not fit one GPU
    dist.barrier()          # The other ranks wait here.

Note [Waiting ranks]
No turn can run behind a collective that some ranks have begun. But a meeting before each such
collective would cost every job time. So a rank begins its wait as usual, and only notes where it
is. The thread of offers.py posts that, and looks for a *request* while the wait lasts.

It accepts one if its rank waits at the very collective that the requesting rank would begin next.
Once all have accepted, that rank *joins* the wait, and so ends it. The others serve its call, and
then begin their wait again. Until all have accepted, any rank may cancel, and nothing has changed.
"""

from __future__ import annotations

import functools
import json
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar

import torch.distributed as dist

from seqsync import _waits
from seqsync.torch._split import phases
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.waiting import offers
from seqsync.torch._split.waiting.offers import Place

T = TypeVar("T")

ANSWER_SECONDS = 30.0  # for a rank that has accepted a request
_LEAST_SECONDS = 0.1  # that a request stays open, after several have been in vain
_LOOK_SECONDS_MAX = 0.25  # between two looks for a request, on up to 250 ranks
_LOOK_SECONDS_FOR_RANK = 0.001  # All ranks share one store.


class Request(NamedTuple):
    """Asks `size` ranks to leave their `places`. It is stored as JSON."""

    key: str  # of a counter in the store. Each rank adds 1 to accept, and `size + 1` as it leaves.
    owner: int
    size: int
    places: Sequence[Place]
    progress: dict[str, int]
    model: str


class _Launched(NamedTuple):
    """Describes a collective of DDP's `call` that a GPU may still run, while the host goes on."""

    call: weakref.ref[CallState]
    wait: offers.Wait
    progress_after: dict[str, int]
    repeat: Callable[[], object]


class _Idle:
    """Holds the wait of this rank's main thread."""

    def __init__(self) -> None:
        self.serve: Callable[[Request], None] | None = None
        self.has_transfers = False  # since the latest barrier. A turn might wait behind a `send`.
        self.waits: Sequence[offers.Wait] = ()
        self._launched: _Launched | None = None
        self._accepted: Request | None = None
        self._latest_key = ""  # of a request that it has accepted, which it may do only once
        self._lock = threading.Lock()  # It is held for one write to the store.
        self._since = self._looked_at = 0.0
        self._timeouts = 0  # in a row

    # A waiting rank

    def wait(self, place: Place, operation: Callable[[], T]) -> T:
        """Runs `operation`, which needs all ranks of `place`, and again after each served call."""
        if self.serve is None or self.has_transfers or not _is_in_script():
            return operation()
        while True:
            progress = offers.progress()
            launched = self._take_launched(progress)
            self._since = time.monotonic()
            self.waits = *([launched.wait] if launched else []), (place, progress)
            try:
                result = operation()
            finally:
                request = self._leave()
            if request is None:
                return result
            if _await_others(request):
                self.serve(request)
            if launched and len(request.places) > 1:
                launched.repeat()

    def launch(self, call: CallState, place: Place, operation: Callable[[], object]) -> None:
        """Like `wait`, for a collective of DDP's `call` that need not block the host."""
        before: dict[str, int] = {}

        def begin() -> None:
            before.update(offers.progress())
            operation()

        self.wait(place, begin)
        repeat = functools.partial(self.launch, call, place, operation)
        self._launched = _Launched(weakref.ref(call), (place, before), offers.progress(), repeat)

    def _take_launched(self, progress: dict[str, int]) -> _Launched | None:
        """Returns that collective, if neither another nor the script's code has run since."""
        launched, self._launched = self._launched, None
        if launched is None or launched.progress_after != progress:
            return None
        call = phases.of_thread(Phase.IN_DDP, Phase.AS_SCRIPT)
        return launched if call and call is launched.call() else None

    def _leave(self) -> Request | None:
        """Ends the wait. It returns the request that all have accepted, and cancels any other."""
        with self._lock:
            self.waits = ()
            request, self._accepted = self._accepted, None
        if request is None:
            return None
        count = offers.shared_store().add(request.key, request.size + 1)
        return request if count % (request.size + 1) == request.size else None

    def is_called(self) -> bool:
        """Returns whether all have accepted a request. An offer then ends its wait by itself."""
        request = self._accepted
        if request is None:
            return False
        return bool(offers.shared_store().add(request.key, 0) % (request.size + 1) == request.size)

    def look(self) -> None:
        """Accepts a request that matches the present wait. The thread of offers.py calls this."""
        waits, now = self.waits, time.monotonic()
        interval = min((now - self._since) / 10, _LOOK_SECONDS_MAX)
        if now - self._looked_at < max(interval, dist.get_world_size() * _LOOK_SECONDS_FOR_RANK):
            return
        self._looked_at = now
        request = _posted_request()
        if request is None or request.key == self._latest_key:
            return
        is_asked = dist.get_rank() // request.size == request.owner // request.size
        if is_asked and offers.places_ahead(waits, request.progress) == request.places:
            with self._lock:
                if self.waits is waits and self._is_free():
                    offers.shared_store().add(request.key, 1)
                    self._accepted, self._latest_key = request, request.key

    def _is_free(self) -> bool:
        """Returns False while a request that this rank has accepted may still be served."""
        earlier = self._accepted
        if earlier is None:
            return True
        counter = offers.shared_store().add(earlier.key, 0)
        return bool(counter > earlier.size and counter % (earlier.size + 1) != earlier.size)

    # The rank with the call

    def ask(
        self, places: Sequence[Place], model: str, join: Callable[[], None], is_urgent: bool
    ) -> bool:
        """Returns whether the others have left their `places`, in which `join` takes part."""
        size = max(size for _, size in places)
        key = f"request/{os.urandom(8).hex()}"
        request = Request(key, dist.get_rank(), size, places, offers.progress(), model)
        seconds = max(offers.WAIT_SECONDS / 4**self._timeouts, _LEAST_SECONDS)
        store = offers.shared_store()
        text = json.dumps(request)

        def has_answer() -> bool:
            return bool(store.add(key, 0) >= size - 1 or store.get("request").decode() != text)

        store.set("request", text)
        try:
            is_answered = _until(has_answer, offers.LONG_WAIT_SECONDS if is_urgent else seconds)
            is_accepted = int(store.compare_set(key, str(size - 1), str(size))) == size
        finally:
            store.compare_set("request", text, "null")
        self._timeouts = 0 if is_answered else min(self._timeouts + 1, 3)
        if is_accepted:
            join()
        store.add(key, size + 1)
        return is_accepted and _await_others(request)


def _is_in_script() -> bool:
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and not (phases.is_in_backward() or phases.of_thread(*phases.PASSES))


def _posted_request() -> Request | None:
    fields: Any = json.loads(offers.shared_store().compare_set("request", "", "null"))
    if fields is None:
        return None
    request = Request(*fields)
    return request._replace(places=[(name, size) for name, size in request.places])


def _await_others(request: Request) -> bool:
    """Returns whether all ranks have left their wait, so that no earlier offer is still open."""
    store = offers.shared_store()
    all_left = request.size * (request.size + 1)
    return _until(lambda: store.add(request.key, 0) >= all_left, ANSWER_SECONDS)


def _until(is_done: Callable[[], bool], seconds: float) -> bool:
    start = _waits.running_time()
    while not is_done():
        waited = _waits.running_time() - start
        if waited > seconds:
            return False
        offers.pause(waited)
    return True


rank = _Idle()
