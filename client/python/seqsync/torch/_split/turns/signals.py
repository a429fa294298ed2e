"""Postpones the script's signal handlers from a call in turns to the end of its backward pass.

    def on_preemption(*_):
        save(model)
        dist.barrier()

When a signal comes, one rank of a relay may be in its call and another in `backward()`, where
Python runs no handler on GPUs. The first would wait in the barrier, and the second for the next
turn. A handler inside a pass would also see another rank's state, and its changes would be undone.

If no backward pass comes, the handlers run at the next call, at the exit, or after `WAIT_SECONDS`.
"""

from __future__ import annotations

import atexit
import contextlib
import inspect
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from seqsync.torch._split import phases

Handler = Callable[[int, FrameType | None], object]

WAIT_SECONDS = 30.0  # for the script to get from its call to `backward()`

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
        self._replaced: list[int] = []  # empty unless handlers are being postponed
        self._pending: dict[int, Handler] = {}
        self._deadline = 0.0
        self._timer: threading.Timer | None = None

    def postpone(self) -> None:
        """Postpones the handlers from now on. Python runs them only on the main thread."""
        if not _is_main_thread():
            return
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                self._replaced.append(number)
                if not isinstance(handler, _Postponing):
                    signal.signal(number, _Postponing(handler))

    def await_backward(self) -> None:
        """Starts the wait for `backward()`, as the call returns to the script."""
        self._deadline = time.monotonic() + WAIT_SECONDS

    def receive(self, number: int, frame: FrameType | None, handler: Handler) -> None:
        """Notes a signal, and runs the handlers if they cannot wait."""
        is_in_script = not (
            phases.of_thread(phases.Phase.WHOLE, *phases.BUSY) or phases.is_in_backward()
        )
        is_own_timeout = number == signal.SIGALRM and not phases.is_busy()
        if not self._replaced or (is_own_timeout and number not in self._pending):
            handler(number, frame)
            return
        is_second_interrupt = number == signal.SIGINT and number in self._pending and self._timer
        self._pending[number] = handler
        if is_second_interrupt or (is_in_script and time.monotonic() >= self._deadline):
            self.deliver()
        elif self._timer is None:
            self._timer = threading.Timer(WAIT_SECONDS / 4, self._send_again, [number])
            self._timer.daemon = True
            self._timer.start()

    def _send_again(self, number: int) -> None:
        """Has the main thread look at the deadline, also if it sleeps."""
        self._timer = None
        if number in self._pending:
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    def deliver(self) -> None:
        """Puts the script's handlers back, and runs those whose signals have come."""
        if not (self._replaced and _is_main_thread()):
            return
        replaced, pending, timer = self._replaced, self._pending, self._timer
        self.reset()
        if timer:
            timer.cancel()
        for number in replaced:
            if isinstance(present := signal.getsignal(number), _Postponing):
                signal.signal(number, present.handler)
        with contextlib.ExitStack() as handlers:  # all of them run, even if one raises
            for number, handler in reversed(pending.items()):
                handlers.callback(handler, number, inspect.currentframe())


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


_signals = _Signals()
postpone = _signals.postpone
await_backward = _signals.await_backward
deliver = _signals.deliver
atexit.register(deliver)
os.register_at_fork(after_in_child=_signals.reset)
