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
import operator
import os
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from seqsync import _packages, _patches
from seqsync._packages import is_of_seqsync, with_script_line
from seqsync._patching import calling_first
from seqsync._script_files import is_of_library
from seqsync.torch._internals import private_names
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split import phases
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.phases import Phase
from seqsync.torch._split.sending import contents, files
from seqsync.torch._split.sending.values import is_scalar
from seqsync.torch._split.state import outlets
from seqsync.torch._split.state.reach import Reach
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


def stopping_at_files(
    passes: Sequence[Phase] = (Phase.FORWARD,),
) -> contextlib.AbstractContextManager[None]:
    """Returns a block in which a pass stops before it opens a file for writing."""
    private_names.SAVES.check()

    def open_file(original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if not isinstance(file, int) and file != os.devnull and set(mode) & set("wax+"):
            _stop(passes, None if "a" in mode else file)
        return original(file, mode, *args, **kwargs)

    save = calling_first(lambda: _stop(passes))
    return _patches.file_writes.wrapped(open_file, open_file, save, save)


@contextlib.contextmanager
def stopping_at_effects() -> Iterator[None]:
    """Returns a block in which either pass stops before it has an effect outside its process.

    A helper has none of the script's connections, so such a call would fail there and run again.
    """

    def stop_first(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if phases.of_thread(*phases.PASSES) and _may_change_something(original, args):
            target = args[0] if args and isinstance(args[0], str | os.PathLike) else None
            if not (_is_for_seqsync() or _is_for_a_cache(target)):
                line = with_script_line(source_line())
                text = f"{line} calls {original.__name__}, and would do so in each process"
                stop(text, phases.PASSES)
        return original(*args, **kwargs)

    with stopping_at_files(phases.PASSES), _patches.outside_effects.wrapped(stop_first):
        yield


@contextlib.contextmanager
def stopping_at_outlets(reach: Reach | None) -> Iterator[None]:
    """Surrounds the model's own code in a pass with helpers. See state/outlets.py."""
    if reach is None:
        yield
        return
    if name := reach.unguarded_outlet:
        stop(f"it may use {name}, which could act once in each process", phases.PASSES)
    places = reach.outlets
    stand_ins = {id(x): _Outlet(x, str(key)) for _, key, x in places}
    _exchange((table, key, x, stand_ins[id(x)]) for table, key, x in places)
    try:
        with _patches.imports.wrapped(_import):
            yield
    finally:
        _exchange((table, key, stand_ins[id(x)], x) for table, key, x in places)


def _exchange(places: Iterable[tuple[Any, Any, object, object]]) -> None:
    for table, key, old, new in places:
        if contents.read(table).get(key) is old:
            contents.apply(table, {key: new})


def _import(original: Any, name: str, *args: Any, **kwargs: Any) -> object:
    module = original(name, *args, **kwargs)
    importer = sys._getframe(2).f_globals.get("__name__")
    if phases.of_thread(*phases.PASSES) and not is_of_library(importer):
        if outlets.is_outlet(module):
            _stop_at_use(name)
    return module


def _stop_at_use(name: str) -> None:
    if phases.of_thread(*phases.PASSES):
        line = with_script_line(source_line())
        stop(f"{line} uses {name}, which could act once in each process", phases.PASSES)


def _stop_unless_kernel(value: object, name: str) -> None:
    """Is called by a method of a stand-in, whose caller uses the `value`."""
    if not outlets.is_kernel_call(value, str(sys._getframe(2).f_globals.get("__name__"))):
        _stop_at_use(name)


def _passing_on(operation: Callable[..., Any]) -> Any:
    def method(outlet: _Outlet, /, *args: Any, **kwargs: Any) -> Any:
        value, name = object.__getattribute__(outlet, "_held")
        _stop_unless_kernel(value, name)
        return operation(value, *args, **kwargs)

    return method


class _Outlet:
    """Stands for a module, a function or an object. Any use stops a pass, but that of a constant.

    Other threads may meet it too, and get the value's own behavior.
    """

    def __init__(self, value: object, name: str) -> None:
        object.__setattr__(self, "_held", (value, name))

    def __getattribute__(self, attribute: str) -> object:
        value, name = object.__getattribute__(self, "_held")
        part = getattr(value, attribute)
        if not is_scalar(part):
            _stop_unless_kernel(value, f"{name}.{attribute}")
        return part

    def __bool__(self) -> bool:
        return bool(object.__getattribute__(self, "_held")[0])

    __call__ = _passing_on(lambda x, /, *args, **kwargs: x(*args, **kwargs))
    __setattr__ = _passing_on(setattr)
    __instancecheck__ = _passing_on(lambda kind, x: isinstance(x, kind))
    __eq__ = _passing_on(operator.eq)
    __hash__ = _passing_on(hash)
    __len__ = _passing_on(len)
    __add__ = _passing_on(operator.add)
    __radd__ = _passing_on(lambda x, other: other + x)
    __mul__ = _passing_on(operator.mul)
    __delitem__ = _passing_on(operator.delitem)
    __contains__ = _passing_on(operator.contains)
    __iter__ = _passing_on(iter)
    __getitem__ = _passing_on(operator.getitem)
    __setitem__ = _passing_on(operator.setitem)
    __enter__ = _passing_on(lambda x: x.__enter__())
    __exit__ = _passing_on(lambda x, *error: x.__exit__(*error))


def _may_change_something(function: Any, args: tuple[Any, ...]) -> bool:
    if function.__name__ == "open":
        return len(args) < 2 or bool(args[1] & (os.O_WRONLY | os.O_RDWR))
    return function.__name__ != "mkdir" or not (args and os.path.isdir(args[0]))


def _is_for_seqsync() -> bool:
    """Returns whether seqsync itself has called the patched function, as for its store."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    names = (str(frame.f_globals.get("__name__")) for frame in frames)
    passing = __name__, "seqsync._patching"
    for name in (x for x in names if x not in passing):
        if name == "__main__" or _packages.package_of(name) not in sys.stdlib_module_names:
            return name.startswith(("seqsync._launching.", "seqsync.torch._transport."))
    return False


def _stop(passes: Sequence[Phase], file: Any = None) -> None:
    if phases.of_thread(*passes) and not (_is_for_seqsync() or _is_for_a_cache(file)):
        line = with_script_line(source_line())
        stop(f"{line} writes a file, and would do so in each turn", passes)


def stop(cause: str, passes: Sequence[Phase] = (Phase.FORWARD,)) -> None:
    """Stops this thread's pass if it is one of these, and can still begin again without turns."""
    call = phases.of_thread(*passes)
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
