"""Says what each call of a watched model is doing, and which threads take part in it.

Every such call has a `CallState` with one `Phase`, which changes as `TRANSITIONS` allows.

Note [Threads of a call]
seqsync's patches are process-wide. They also see the collectives, model calls and backward passes
of the script's other threads, such as one that saves a checkpoint. Those must behave as in the
plain run. So a patch takes a line for a part of a turn only on one of these threads:

- the *script's thread*, which has made the call, or has later begun its backward pass
- a thread of autograd, while it runs a backward pass for the script's thread
- seqsync's worker thread, while one of the other two waits for it (turns/threads.py)
- a thread that the model starts in a pass, or a thread pool while it runs a task from a pass

A turn never uses autograd's threads, since each of its passes turns them off. A thread that goes
on with the training, as by calling the model, may release the calls of any other.
"""

from __future__ import annotations

import contextlib
import enum
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol

import torch

from seqsync._holds import Hold
from seqsync._patching import patched
from seqsync._session import Session
from seqsync.errors import Error
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded.call import RunningTurn, running
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.sending.files import HeldWrites


class Phase(enum.Enum):
    """A phase says what a call is doing on this rank."""

    NEW = enum.auto()  # its route has not been chosen yet
    IN_DDP = enum.auto()  # it is a call of DDP, whose module has a call of its own
    WHOLE = enum.auto()  # it runs unsplit, and so do all calls inside it
    AS_SCRIPT = enum.auto()  # it runs unsplit, but the calls of its backbones may take turns
    AGREEING = enum.auto()  # the ranks meet, and plan the turns
    RELAY = enum.auto()  # it is between two passes of a relay (turns/tasks.py)
    REPLAY = enum.auto()  # it is between two passes of a replay
    FORWARD = enum.auto()  # the forward pass of a turn is running
    BACKWARD = enum.auto()  # the backward pass of a turn is running
    HOLDING = enum.auto()  # it has returned to the script, and the other ranks wait for this one
    RETURNED = enum.auto()  # it has returned on all ranks, and a relay would still have worked
    RELEASED = enum.auto()  # it has returned on all ranks, and its backward pass needs a replay
    ENDED = enum.auto()  # no further pass of it can run


# The phases that may follow each phase. In addition, a call may end in any phase.
TRANSITIONS = {
    # It runs whole if it is not offered or its offer is withdrawn. An obstacle leads to AS_SCRIPT.
    Phase.NEW: {Phase.IN_DDP, Phase.WHOLE, Phase.AS_SCRIPT, Phase.AGREEING},
    Phase.WHOLE: {Phase.NEW},  # it has too little memory, and the other ranks have come
    # It runs whole if it is short or alone, and is replayed if a relay is unlikely to work.
    Phase.AGREEING: {Phase.WHOLE, Phase.AS_SCRIPT, Phase.RELAY, Phase.REPLAY},
    # A relay becomes a replay if an owner needs the other ranks, or no turn is left. Both begin
    # again after an obstacle or a lack of memory, and an offered call does so after any error.
    Phase.RELAY: {Phase.FORWARD, Phase.BACKWARD, Phase.REPLAY, Phase.HOLDING, Phase.NEW},
    Phase.REPLAY: {Phase.FORWARD, Phase.BACKWARD, Phase.RETURNED, Phase.RELEASED, Phase.NEW},
    Phase.FORWARD: {Phase.RELAY, Phase.REPLAY},
    Phase.BACKWARD: {Phase.RELAY, Phase.REPLAY},
    Phase.HOLDING: {Phase.RELAY},  # at backward(), or when the script needs the other ranks
    Phase.RETURNED: {Phase.REPLAY, Phase.RELEASED},  # at the same two events
    Phase.RELEASED: {Phase.REPLAY},  # at backward(); it ends if its graph is freed before
}

PASSES = Phase.FORWARD, Phase.BACKWARD
# In these phases, seqsync has interrupted the script.
BUSY = Phase.AGREEING, Phase.RELAY, Phase.REPLAY, *PASSES
# In these, the script runs, and its graph may have a node for the call.
AWAITING_BACKWARD = Phase.HOLDING, Phase.RETURNED, Phase.RELEASED

Release = Callable[[str | None], None]


class OfferTerms(NamedTuple):
    """Describes a call that other ranks need not make. See Note [Offers] in waiting/offers.py."""

    is_in_trainer: bool
    is_common: bool  # the user or a trainer says that all ranks make it, and its backward pass
    is_checkpointed: bool  # it is the first run or the recomputation of a reentrant checkpoint
    on_backward: Callable[[], None] | None  # has later calls like it count as training


class CalledModel(Protocol):
    """Stands for the `WatchedModel` of a higher layer."""

    def sessions(self) -> list[Session]: ...

    def has_any_of(self, weights: Iterable[int]) -> bool: ...


class _Thread(threading.local):
    calls: tuple[CallState, ...] = ()  # that this thread is inside, the innermost last
    has_met = False  # it has met the other ranks for a call


_thread = _Thread()
_calls: weakref.WeakValueDictionary[int, CallState] = weakref.WeakValueDictionary()
_holders: dict[CallState, Release | None] = {}  # keeps them alive, since other ranks wait for them
_threads_in_backward: set[int] = set()
outside_pass = threading.Event()  # a thread that polls can sleep on it during a turn's pass
outside_pass.set()


class CallState:
    """Holds the phase and the threads of one call. See Note [Threads of a call]."""

    def __init__(self, model: CalledModel | None) -> None:
        self.model = model
        self.script_thread = threading.get_ident()
        self.obstacle: Why | None = None  # the first reason why the running pass cannot be a turn
        self.has_met_obstacle = False  # again, while it runs as the script's code
        self.is_obstacle_lasting = False  # it may show in any turn, so no later call tries turns
        self.runs_collectives = True  # of the model, in the running pass; or else they stop it
        self.offer: OfferTerms | None = None
        self.fit_reason: Reason | None = None  # for the route that this rank's batch would need
        self.memory: tuple[float, ...] = ()  # as in its `Assessment`
        self.has_logged_route = False
        self.held_writes = HeldWrites()
        self.was_too_large = False  # it has run whole, and out of memory
        self.is_measured = False  # by a forward pass, after which it has begun again
        self.has_result = False  # it has run whole, and only serves the turns of those that were
        self.is_lone = False  # one rank's script has made it, and waiting ranks serve it
        # While the call can still begin again, this undoes what its turns have done to the job.
        self.rewind: Callable[[], None] | None = None
        self.hold: Hold | None = None  # it keeps the daemons from stopping during the turns
        self._phase = Phase.NEW
        self._release: Callable[[], Release | None] = lambda: None
        _calls[id(self)] = self

    @property
    def phase(self) -> Phase:
        return self._phase

    def move_to(self, phase: Phase) -> None:
        """Changes the phase, or raises if `TRANSITIONS` does not allow that."""
        if phase is not Phase.ENDED and phase not in TRANSITIONS.get(self._phase, ()):
            raise Error(
                f"a split call cannot go from the phase {self._phase.name} to {phase.name}; unless "
                "two threads train the model at once, this is a fault in seqsync"
            )
        if phase is not Phase.AGREEING:  # the script's code may run next
            tree.forget()
        if phase in BUSY and self.model:
            self.hold = self.hold or Hold(self.model.sessions)
            self.hold.acquire()
        elif self.hold and phase not in (Phase.HOLDING, Phase.NEW):  # NEW may replace a failed job
            self.hold.release()
            self.hold = None
        self._phase = phase
        if phase is Phase.ENDED:  # a thread that it has started must not keep the model alive
            self.model = None
        _thread.has_met |= phase is Phase.AGREEING
        if phase is Phase.HOLDING:
            _holders[self] = self._release()
        else:
            _holders.pop(self, None)

    @contextlib.contextmanager
    def joined(self) -> Iterator[None]:
        """Makes this thread take part in the call for the duration of the block."""
        outer = _thread.calls
        _thread.calls = *outer, self
        try:
            yield
        finally:
            _thread.calls = outer

    @contextlib.contextmanager
    def running_pass(self, phase: Phase, turn: RunningTurn) -> Iterator[None]:
        """Surrounds one pass of a turn, and tells the lower layers on this thread of it."""
        between_passes = self._phase
        self.move_to(phase)
        running.turn = turn
        outside_pass.clear()
        try:
            with torch.autograd.set_multithreading_enabled(False):
                yield
        finally:
            outside_pass.set()
            running.turn = None
            if self._phase is phase:  # an interrupt on another thread may have ended the call
                self.move_to(between_passes)

    def is_on_script_thread(self) -> bool:
        """Returns whether this is the script's thread, or one of autograd that works for it."""
        thread = threading.get_ident()
        if thread == self.script_thread:
            return True
        is_of_autograd = compat.in_backward() and thread not in _threads_in_backward
        return is_of_autograd and self.script_thread in _threads_in_backward

    def on_release(self, method: Release) -> None:
        """Sets the method that `release` calls. It is held weakly, so a graph can be freed."""
        self._release = weakref.WeakMethod(method)

    def release(self, cause: str | None) -> None:
        """Lets the other ranks return from the call, because the script needs them."""
        if method := self._release():
            method(cause)


@contextlib.contextmanager
def new_call(model: CalledModel | None, phase: Phase = Phase.NEW) -> Iterator[CallState]:
    """Begins a call on this thread. It ends with the block, unless it awaits a backward pass."""
    call = CallState(model)
    if phase is not Phase.NEW:
        call.move_to(phase)
    try:
        with call.joined():
            yield call
    finally:
        if call.phase not in AWAITING_BACKWARD:
            call.move_to(Phase.ENDED)


def is_in_call() -> bool:
    return bool(_thread.calls)


def outside_calls() -> contextlib.AbstractContextManager[None]:
    """Returns a block in which this thread is inside no call, and may serve another rank's."""
    return patched(_thread, "calls", ())


def of_thread(*phases: Phase) -> CallState | None:
    """Returns the innermost call that this thread is inside, and that has one of `phases`."""
    for call in reversed(_thread.calls):
        if call.phase in phases:
            return call
    return None


def all_of_thread(phase: Phase) -> list[CallState]:
    return [call for call in _thread.calls if call.phase is phase]


def is_for_main_thread() -> bool:
    """Returns whether this is the main thread, or one of autograd that works for it."""
    main = threading.main_thread().ident
    if threading.get_ident() == main:
        return True
    return compat.in_backward() and _threads_in_backward == {main}


def is_busy() -> bool:
    """Returns whether this thread runs a turn or seqsync's own code, and not the script."""
    return of_thread(*BUSY) is not None


def start_thread(original: Any, thread: threading.Thread) -> None:
    if of_thread(*PASSES):
        vars(thread)["run"] = _as_part_of_pass(thread.run)
    original(thread)


def submit_task(original: Any, pool: object, task: Any, /, *args: Any, **kwargs: Any) -> Any:
    return original(pool, _as_part_of_pass(task), *args, **kwargs)


def _as_part_of_pass(work: Callable[..., Any]) -> Callable[..., Any]:
    """Returns `work` for another thread. If a pass hands it on, it takes part in that call."""
    call = of_thread(*PASSES)
    if call is None:
        return work

    def joined(*args: Any, **kwargs: Any) -> Any:
        with call.joined():
            return work(*args, **kwargs)

    return joined


def is_background_thread() -> bool:
    """Returns whether this thread has never taken part in a split call, as a logger has not."""
    return not (_thread.has_met or is_busy() or compat.in_backward())


def of_process(*phases: Phase) -> list[CallState]:
    """Returns the calls of all threads that have one of `phases`, the oldest first."""
    calls = (reference() for reference in _calls.valuerefs())  # a copy, as threads add calls
    return [call for call in calls if call and call.phase in phases]


@contextlib.contextmanager
def script_backward() -> Iterator[None]:
    """Notes that this thread has begun a backward pass, which autograd's threads may run."""
    _threads_in_backward.add(threading.get_ident())
    try:
        yield
    finally:
        _threads_in_backward.discard(threading.get_ident())


def is_in_backward() -> bool:
    """Returns whether this thread is inside `script_backward`, or runs a node of any pass."""
    return compat.in_backward() or threading.get_ident() in _threads_in_backward
