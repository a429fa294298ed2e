"""Finds and ends all processes of a run, whatever its launcher has done with them."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

_POLL_SECONDS = 0.05
_TERMINATION_SECONDS = 10  # between SIGTERM and SIGKILL, and again after SIGKILL
_PR_SET_CHILD_SUBREAPER = 36

_received: dict[int, object] = {}  # the keys are the numbers of signals


def adopt_orphans() -> None:
    """Launchers put ranks into sessions of their own, so only their ancestry finds them all."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def descendants(spared: Collection[int] = ()) -> list[int]:
    children = defaultdict(list)
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            _state, parent, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
            if int(path.name) not in spared:
                children[int(parent)].append(int(path.name))
    found = list(children[os.getpid()])
    for pid in found:
        found += children[pid]
    return found


def with_variable(assignment: str) -> Iterator[int]:
    """Yields the processes that were started with this `NAME=value`, whoever their parent is."""
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.fsencode(assignment) in (path / "environ").read_bytes().split(b"\0"):
                yield int(path.name)


@contextlib.contextmanager
def deferred_signals() -> Iterator[None]:
    """Delays Ctrl-C and the like until `exit_if_signaled` or the end of the block.

    An exception from a handler could cut the start or the clean-up of a run short.
    """
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
    handled = [x for x in numbers if signal.getsignal(x) is not signal.SIG_IGN]  # as under nohup
    for number in handled:
        signal.signal(number, _received.setdefault)  # A Python function could recurse.
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)
        exit_if_signaled()


def exit_if_signaled() -> None:
    if _received:
        sys.exit(128 + min(_received))


def end_all(processes: Callable[[], Collection[int]], killed: Collection[int]) -> None:
    """Ends all `processes`. Those without a thread in `killed` may clean up first."""
    for pid in processes():
        is_killed = any(os.path.exists(f"/proc/{pid}/task/{thread}") for thread in killed)
        _send(pid, signal.SIGKILL if is_killed else signal.SIGTERM)
    started = time.monotonic()
    deadline = started + 2 * _TERMINATION_SECONDS
    while (left := processes()) and time.monotonic() < deadline:
        for pid in left:
            if time.monotonic() > started + _TERMINATION_SECONDS:
                _send(pid, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        time.sleep(_POLL_SECONDS)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
