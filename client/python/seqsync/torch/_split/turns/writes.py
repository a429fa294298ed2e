"""Keeps a turn from repeating what the model prints, logs or writes to a file.

    def forward(self, x):
        print(x.std())      # runs on all ranks for each batch, and again in a replay

Only the owner's first pass prints. The other passes still format their text, since reading a
sharded tensor needs all ranks. sending/files.py does the same for the files that are open.

A file that the pass opens cannot be left out in this way, because the model may read it back. So it
is an obstacle, and the call then runs as the script's code. Later calls try turns again.

A compiler or a kernel library may write to its cache in any pass. That is no obstacle.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import sys
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from seqsync import _packages, _patches
from seqsync._packages import is_of_seqsync, with_script_line
from seqsync._patching import calling_first
from seqsync.torch._internals import private_names
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split import phases
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.sending import files
from seqsync.torch._split.waiting.obstacles import StoppedTurn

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
    """Drops a record of the running pass. A library's warning stays, as it may come only once."""
    is_own = _packages.package_of(logger.name) in ("seqsync", "torch")
    is_warning = record.levelno >= logging.WARNING and _packages.is_installed(record.pathname)
    if is_own or is_warning or not running.turn:
        original(logger, record)
    else:
        with contextlib.suppress(TypeError, ValueError):  # the owner reports a wrong format
            record.getMessage()


def _emit(original: Any, /, *args: Any, **kwargs: Any) -> None:
    """Drops a record of loguru, which has formatted its text already."""
    if not running.turn:
        original(*args, **kwargs)


@contextlib.contextmanager
def muted(writers: Iterable[files.Writer]) -> Iterator[None]:
    """Surrounds a pass whose text another pass prints."""
    with _patches.log_records.wrapped(_handle, _emit), files.diverted(writers):
        original = sys.stdout
        stream = _Muted(original)
        if original is not None:
            _patches.standard_output(stream)
        try:
            yield
        finally:
            stream.is_on = False
            if sys.stdout is stream:  # another thread may have redirected it
                _patches.standard_output(original)


def stopping_at_files() -> contextlib.AbstractContextManager[None]:
    """Returns a block in which a forward pass stops before it opens a file for writing."""
    private_names.SAVES.check()

    def open_file(original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(file, int) and file != os.devnull and set(mode) & set("wax+"):
            _stop(None if "a" in mode else file)
        return original(file, mode, *args, **kwargs)

    save = calling_first(_stop)
    return _patches.file_writes.wrapped(open_file, open_file, save, save)


def _is_for_seqsync() -> bool:
    """Returns whether seqsync itself has called the patched function, as for its store."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    names = (str(frame.f_globals.get("__name__")) for frame in frames)
    passing = __name__, "seqsync._patching"
    for name in (x for x in names if x not in passing):
        if name == "__main__" or _packages.package_of(name) not in sys.stdlib_module_names:
            return name.startswith(("seqsync._launching.", "seqsync.torch._transport."))
    return False


def _stop(file: Any = None) -> None:
    if phases.of_thread(Phase.FORWARD) and not (_is_for_seqsync() or _is_for_a_cache(file)):
        stop(f"{with_script_line(source_line())} writes a file, and would do so in each turn")


def stop(cause: str) -> None:
    """Stops this thread's forward pass, if its call can still begin again without turns."""
    call = phases.of_thread(Phase.FORWARD)
    if call and call.rewind:
        call.obstacle = Why(Reason.UNSUPPORTED, cause)
        raise StoppedTurn(cause)


def _is_in_scratch_folder(file: Any) -> bool:
    path = Path(os.fsdecode(file)).absolute()
    return path.is_relative_to(tempfile.gettempdir()) or "cache" in str(path.parent).lower()


def _is_for_a_cache(file: Any) -> bool:
    """Returns whether a compiler writes the file, or the operator of a library creates it.

    A cache that this misses costs one call its turns. That call then fills the cache.
    """
    is_in_operator = operand_log.active.is_paused
    may_be_kernel = is_in_operator and file is not None and _is_in_scratch_folder(file)
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    callers = itertools.dropwhile(is_of_seqsync, frames)
    for frame in itertools.takewhile(lambda x: not is_of_seqsync(x), callers):
        name = str(frame.f_globals.get("__name__"))
        if name.startswith(_COMPILERS) and name != "torch._dynamo.eval_frame":  # which only calls
            return True
        if _packages.package_of(name) in sys.stdlib_module_names:
            continue
        if not (may_be_kernel and _packages.is_installed(frame.f_code.co_filename)):
            return False
    return may_be_kernel
