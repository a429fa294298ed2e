"""Named ranges in torch.profiler."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import threading
from collections.abc import Callable, Generator, Iterator
from typing import Any, Literal, TypeVar, cast

from seqsync import _c
from seqsync.torch._internals import compat

F = TypeVar("F", bound=Callable[..., Any])


class _Thread(threading.local):
    observes = False


_thread = _Thread()


def ranged(name: Literal["plan", "exchange", "attention", "wait"]) -> Callable[[F], F]:
    """While the profiler runs, the function is the range seqsync::`name`."""

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if not compat.is_profiling():
                return function(*args, **kwargs)
            with compat.profiler_range(f"seqsync::{name}"), _observing():
                return function(*args, **kwargs)

        return cast(F, call)

    return decorate


@contextlib.contextmanager
def _observing() -> Iterator[None]:
    """Each wait of this thread inside the C library is the range seqsync::wait."""
    if _thread.observes:
        yield
        return
    raised: list[BaseException] = []
    next(waits := _waits(raised))
    callback = ctypes.CFUNCTYPE(None)(functools.partial(next, waits, None))
    try:
        _thread.observes = True
        _c.function("observe_waits")(callback)
        yield
    finally:
        _c.function("observe_waits")(None)
        _thread.observes = False
    if raised:
        raise raised[0]


def _waits(raised: list[BaseException]) -> Generator[None, None, None]:
    """ctypes would discard the exception of a signal handler; see `Session._watch`."""
    try:
        while True:
            yield
            with compat.profiler_range("seqsync::wait"):
                yield
    except GeneratorExit:
        raise
    except BaseException as error:
        raised.append(error)
