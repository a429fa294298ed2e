"""Keeps a turn from repeating what the model prints, logs or writes to a file.

    def forward(self, x):
        print(x.std())      # runs on all ranks for each batch, and again in a replay

Only the owner's first pass prints. The other passes still format their text, since reading a
sharded tensor needs all ranks. A write to a file cannot be left out in this way, because the model
may read it back. So it is an obstacle, and the call then runs as the script's code. For a training
call, only appending is one: that call needs its turns, and the file may be a kernel's cache.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
from collections.abc import Iterator
from typing import Any

from seqsync import _packages, _patches
from seqsync.torch._internals import private_names
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split import phases
from seqsync.torch._split.turns.failures import StoppedTurn

# They fill the caches of a compiler. Any other writer is taken for the script, which is exact.
_COMPILERS = "torch._dynamo", "torch._functorch", "torch._inductor", "torch.utils.cpp_ext", "triton"


class _Muted:
    """Stands for the standard output, and drops what the thread of the running pass writes."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self.is_on = True  # the model may keep this object

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        return len(text) if self.is_on and running.turn else self._stream.write(text)


def _handle(original: Any, logger: logging.Logger, record: logging.LogRecord) -> None:
    """Drops a record of the running pass. Warnings stay, since libraries log each only once."""
    is_own = _packages.package_of(logger.name) in ("seqsync", "torch")
    if is_own or record.levelno >= logging.WARNING or not running.turn:
        original(logger, record)
    else:
        with contextlib.suppress(TypeError, ValueError):  # the owner reports a wrong format
            record.getMessage()


@contextlib.contextmanager
def muted() -> Iterator[None]:
    """Surrounds a pass whose text another pass prints."""
    with _patches.log_records(_handle):
        original = sys.stdout
        stream = _Muted(original)
        if original is not None:
            sys.stdout = stream
        try:
            yield
        finally:
            stream.is_on = False
            if sys.stdout is stream:  # another thread may have redirected it
                sys.stdout = original


def stopping_at_files(only_appends: bool) -> contextlib.AbstractContextManager[None]:
    """Returns a block in which a pass stops before it opens a file for writing."""
    private_names.SAVES.check()
    return _patches.file_writes(functools.partial(_stop, only_appends))


def _stop(only_appends: bool, mode: str) -> None:
    if only_appends and "a" not in mode:
        return
    call = phases.of_thread(phases.Phase.FORWARD)
    if call and call.rewind and not _is_writer_a_compiler():
        call.obstacle = f"{source_line()} writes a file, and would do so in each turn"
        call.is_obstacle_lasting = not only_appends
        raise StoppedTurn(call.obstacle)


def _is_writer_a_compiler() -> bool:
    frame = sys._getframe()
    while frame.f_back:
        frame = frame.f_back
        name = str(frame.f_globals.get("__name__"))
        if _packages.package_of(name) not in (*sys.stdlib_module_names, "seqsync"):
            return name.startswith(_COMPILERS)
    return False
