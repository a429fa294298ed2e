"""Gives each open file of the model the rows of its own rank's batch, once.

    print(name, loss.item(), file=self.table)       # runs on all ranks for each batch

A pass for another rank drops what it writes, and so does a repeated pass. The owner's first pass
holds its rows back until the call can no longer begin again.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from seqsync._patching import patched
from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.call import running

Write = Callable[[], object]

AROUND_WRITE = "fileno", "tell", "seek", "truncate"  # NumPy and zipfile use these.


class Writer(NamedTuple):
    """Names a method through which the model may write."""

    file: Any
    method: str


@contextlib.contextmanager
def diverted(
    writers: Iterable[Writer], take: Callable[[Any, Write], None] = lambda *_: None
) -> Iterator[None]:
    """Calls `take(file, write)` in place of each write of this thread's pass."""
    is_on = True  # The model may keep such a method.

    def write(file: Any, original: Any, data: Any, *args: Any, **kwargs: Any) -> Any:
        if not (is_on and running.turn):
            return original(data, *args, **kwargs)
        data = _copy_of(data)
        take(file, functools.partial(original, data, *args, **kwargs))
        return len(data) if isinstance(data, str | bytes) else None

    def refuse(_file: Any, original: Any, *args: Any) -> Any:
        if not (is_on and running.turn):
            return original(*args)
        cause = "it closes a file, or uses the position or the descriptor of an open file"
        running.turn.stop(cause)
        raise UnsupportedError(
            f"the model cannot take turns, since {cause}; do that after its call"
        )

    with contextlib.ExitStack() as stack:
        for file, method in writers:
            replacement = refuse if method in (*AROUND_WRITE, "close") else write
            diverting = functools.partial(replacement, file, getattr(file, method))
            stack.enter_context(patched(file, method, diverting))
        try:
            yield
        finally:
            is_on = False


def _copy_of(data: Any) -> object:
    """Reads lines that are computed on demand, and a buffer that may be used again."""
    if isinstance(data, str) or not isinstance(data, Iterable):
        return data
    try:
        return bytes(memoryview(data))  # type: ignore[arg-type]
    except TypeError:
        return list(data)


class HeldWrites:
    """Holds the writes of one call."""

    def __init__(self) -> None:
        self._writes: list[tuple[Any, Write]] = []

    def holding(self, writers: Iterable[Writer]) -> contextlib.AbstractContextManager[None]:
        return diverted(writers, lambda *write: self._writes.append(write))

    def drop(self) -> None:
        self._writes = []

    def write(self) -> None:
        """Flushes the files too, since the model may have done that."""
        writes, self._writes = self._writes, []
        for _, write in writes:
            write()
        for file in {id(file): file for file, _ in writes}.values():
            file.flush()
