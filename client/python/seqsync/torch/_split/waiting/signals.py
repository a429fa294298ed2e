"""Postpones the script's signal handlers from a call in turns to the end of its backward pass.

    def on_preemption(*_):
        save(model)
        dist.barrier()

When a signal comes, one rank of a relay may be in its call and another in `backward()`, where
Python runs no handler on GPUs. The first would wait in the barrier, and the second for the next
turn. A handler inside a pass would also see another rank's state, and its changes would be undone.

If no backward pass comes, the handlers run at the next call, at the exit, or after `WAIT_SECONDS`.

Note [Signals with several groups]
Under DDP, groups meet only in the average of the gradients, so a handler waits for that. One group
may have begun its step while another still loads its data. So the ranks post in the store which
step they have begun, and a rank that is behind postpones its handler too. The same holds for the
ranks of one group that skip their meetings.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import inspect
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

import torch.distributed as dist

from seqsync import _patches
from seqsync._launching import attempt
from seqsync.torch._internals import compat, tree
from seqsync.torch._split import phases

Handler = Callable[[int, FrameType | None], object]

WAIT_SECONDS = 30.0  # for the script to get from its call to `backward()`
_AVERAGE_SECONDS = 600.0  # for it to get to an average, through any number of calls

# The keys in the script's store
_BEGUN_STEP = "step"
_GIVEN_UP_AT = "given up"  # when a rank has last run its handlers at a deadline

# Profilers, loaders and terminals use the others, and need them at once.
_SIGNALS = sorted(
    signal.valid_signals() - {signal.SIGPROF, signal.SIGVTALRM, signal.SIGCHLD, signal.SIGWINCH}
)


class _Postponing:
    """Takes the place of one `handler` of the script, which may keep this object or chain to it."""

    def __init__(self, handler: Handler) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        _signals.receive(number, frame, self.handler)


class _Signals:
    """Holds the signals that have come since the running step's call began."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._replaced: set[int] = set()
        self._is_postponing = False
        self._pending: dict[int, Handler] = {}
        self._received_at = 0.0  # by the system's clock, which other nodes share
        self._deadline = 0.0
        self._timer: threading.Timer | None = None
        # See Note [Signals with several groups].
        self._steps = 0  # that have ended in an average
        self._awaits_average = False
        self._will_average = False  # in the next backward pass

    def postpone(self) -> None:
        """Postpones the handlers from now on. Python runs them only on the main thread."""
        if not _is_main_thread():
            return
        self._is_postponing = True
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                self._replaced.add(number)
                if not isinstance(handler, _Postponing):
                    _patches.postponed_handler(number, _Postponing(handler))

    def await_average(self, will_average: bool) -> None:
        """Extends the postponement to the average of all groups' gradients."""
        if not _is_main_thread():
            return
        self._awaits_average = True
        self._will_average = will_average
        _watch_optimizers()
        if self._replaced:
            _post(_BEGUN_STEP, self._steps + 1)

    def await_backward(self) -> None:
        """Starts the wait for `backward()`, as the call returns to the script."""
        self._deadline = time.monotonic() + WAIT_SECONDS
        if self._pending and _posted(_GIVEN_UP_AT) > self._received_at:
            self.run_handlers()  # That rank may be waiting in its handler's collective.

    def end_backward(self) -> None:
        """Runs the handlers after a backward pass, unless its gradients await their average."""
        if self._will_average:
            self.end_step()
        self.deliver()

    def end_step(self) -> None:
        """Runs the handlers that have waited for an average, which has now been made."""
        if self._awaits_average and _is_main_thread():
            self._steps += 1
            self._awaits_average = self._will_average = False
            self.run_handlers()

    def deliver(self) -> None:
        """Runs the handlers where all ranks of the group are in their scripts."""
        is_overdue = self._pending and time.time() > self._received_at + _AVERAGE_SECONDS
        if self._awaits_average and not is_overdue:
            self.await_backward()
        else:
            self.run_handlers()

    def receive(self, number: int, frame: FrameType | None, handler: Handler) -> None:
        """Notes a signal, and runs the handlers if they cannot wait."""
        is_in_call = phases.of_thread(phases.Phase.WHOLE, *phases.BUSY)
        is_in_script = not (is_in_call or phases.is_in_backward())
        is_own_timeout = number == signal.SIGALRM and not phases.is_busy()
        if is_own_timeout and number not in self._pending:
            handler(number, frame)
            return
        if not self._is_postponing:
            if not self._steps or _posted(_BEGUN_STEP) <= self._steps:
                handler(number, frame)
                return
            self._is_postponing = self._awaits_average = True
            self.await_backward()
        is_second_interrupt = number == signal.SIGINT and number in self._pending and self._timer
        if not self._pending:
            self._received_at = time.time()
        self._pending[number] = handler
        if is_second_interrupt or (is_in_script and time.monotonic() >= self._deadline):
            _post(_GIVEN_UP_AT, time.time())
            self.run_handlers()
        elif self._timer is None:
            self._timer = threading.Timer(WAIT_SECONDS / 4, self._send_again, [number])
            self._timer.daemon = True
            self._timer.start()

    def _send_again(self, number: int) -> None:
        """Has the main thread look at the deadline, also if it sleeps."""
        self._timer = None
        if number in self._pending:
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    def run_handlers(self) -> None:
        """Runs the handlers whose signals have come, and with one group puts them back."""
        if not (self._is_postponing and _is_main_thread()):
            return
        self._is_postponing = False
        pending, self._pending = self._pending, {}
        timer, self._timer = self._timer, None
        if timer:
            timer.cancel()
        while self._replaced and not self._steps:
            number = self._replaced.pop()
            if isinstance(present := signal.getsignal(number), _Postponing):
                _patches.postponed_handler(number, present.handler)
        with contextlib.ExitStack() as handlers:  # all of them run, even if one raises
            for number, handler in reversed(pending.items()):
                tree.forget()
                handlers.callback(handler, number, inspect.currentframe())


@functools.cache
def _watch_optimizers() -> None:
    """Takes an optimizer's step as the sign that a script has averaged its gradients itself."""

    def after_step(_optimizer: object) -> None:
        if not phases.of_process(phases.Phase.HOLDING, phases.Phase.RETURNED, *phases.BUSY):
            _signals.end_step()

    _patches.after_optimizer_step(compat.uncompiled(after_step))


def _post(key: str, value: float) -> None:
    with contextlib.suppress(RuntimeError):  # The same signal may have ended the store's process.
        if dist.is_initialized():
            compat.store_for(f"signals/{attempt.name}").set(key, str(value))


def _posted(key: str) -> float:
    with contextlib.suppress(RuntimeError):
        if dist.is_initialized():
            return float(compat.store_for(f"signals/{attempt.name}").compare_set(key, "", "0"))
    return 0


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


_signals = _Signals()
postpone = _signals.postpone
await_backward = _signals.await_backward
deliver = _signals.deliver
await_average = _signals.await_average
end_backward = _signals.end_backward
atexit.register(_signals.run_handlers)
os.register_at_fork(after_in_child=_signals.reset)
