"""Ends the helpers if one hangs, and so keeps the script's handler of a signal from running.

Python runs a handler only between two of its own instructions, and a wait inside CUDA is not
interrupted. Slurm and Kubernetes leave 30 s after SIGTERM, which is far less than the step timeout.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from types import FrameType

from seqsync import _packages
from seqsync._patching import patched
from seqsync.torch._single.process import process
from seqsync.torch._transport import communicator

_STALL_SECONDS = 20.0
_ENDING = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}


class _Received:
    name = ""  # of a signal in this pass
    position: object = None  # of the script and its GPU
    since = 0.0  # when that has last changed
    scripts_descriptor = -1  # which must learn of each signal too, as asyncio's
    is_watched = False
    leader = 0  # the thread that runs the pass for the main one
    lock = threading.Lock()


@functools.cache
def _pipe() -> tuple[int, int]:
    return os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Surrounds a pass. A wait on CPUs lets the handlers run anyway."""
    is_main = threading.current_thread() is threading.main_thread()
    if _Received.is_watched or not (is_main and process.device.type == "cuda"):
        yield
        return
    _, writer = _pipe()
    _Received.scripts_descriptor = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    _Received.is_watched = True
    try:
        yield
    finally:
        _Received.is_watched = False
        signal.set_wakeup_fd(_Received.scripts_descriptor)
        _read()
        _Received.name = ""
        _Received.position = None


def leading() -> contextlib.AbstractContextManager[None]:
    """Surrounds a pass on another thread. The main thread then sleeps, and runs no handler."""
    return patched(_Received, "leader", threading.get_ident())


def _waits_in_seqsync(frames: Iterator[FrameType]) -> bool:
    """Takes a stack from the top. The script's own hook may be slow without any fault."""
    packages = (_packages.package_of(str(x.f_globals.get("__name__"))) for x in frames)
    others = (x for x in packages if x != "torch" and x not in sys.stdlib_module_names)
    return next(others, None) == "seqsync"


def _read() -> None:
    reader, _ = _pipe()
    with _Received.lock, contextlib.suppress(OSError):
        numbers = os.read(reader, 4096)
        for number in _ENDING.intersection(numbers):
            _Received.name = signal.Signals(number).name
        if _Received.scripts_descriptor >= 0:
            os.write(_Received.scripts_descriptor, numbers)


def find_stall() -> str | None:
    """Runs on another thread, several times a second. Returns why the helpers must end."""
    if not _Received.is_watched:
        return None
    _read()
    if not _Received.name:
        return None
    frames = sys._current_frames()
    collectives = communicator.unfinished()
    leader = traceback.walk_stack(frames[ident]) if (ident := _Received.leader) in frames else ()
    if not (collectives or _waits_in_seqsync(x for x, _ in leader)):
        return None
    frame = frames[threading.main_thread().ident or 0]
    position = collectives, process.messages, id(frame), frame.f_lasti
    if position != _Received.position:
        _Received.position = position
        _Received.since = time.monotonic()
    if time.monotonic() - _Received.since < _STALL_SECONDS:
        return None
    names = " or ".join(map(process.script.name_of, range(1, process.script.size)))
    return f"{names} has made no progress for {_STALL_SECONDS:.0f} s after {_Received.name}"
