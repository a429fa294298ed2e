"""Recognizes the objects whose state no turn can save, and the files to which a model may write.

gain = next(self.gains)                 # would advance in each turn, so the call takes none
print(name, loss, file=self.table)      # sending/files.py lets only the owner's pass write
self.writer.writerow(row)               # goes around that, since it keeps `file.write` itself
"""

from __future__ import annotations

import array
import functools
import gc
import io
import sys
import types
from collections.abc import Set
from typing import Any

from seqsync import _packages
from seqsync.torch._split.sending import objects
from seqsync.torch._split.sending.files import AROUND_WRITE, Writer

_READING = frozenset("read read1 readinto readline readlines getvalue getbuffer".split())
# Code that names one of these may depend on the position in a file, or go around its `write`.
_BYPASSING = frozenset([*AROUND_WRITE, *"buffer raw tofile save savez savez_compressed".split()])
_FILE_WRAPPERS = "tempfile", "codecs"


def is_file(x: object) -> bool:
    """Includes the writer of TensorBoard's events."""
    kind: type = type(x)
    return _is_file_class(kind) or _is_of_tensorboard(kind)


@functools.lru_cache(maxsize=1024)
def _is_file_class(kind: type) -> bool:
    package = _packages.package_of(str(kind.__module__))
    is_wrapper = package in _FILE_WRAPPERS and hasattr(kind, "__getattr__")
    return is_wrapper or issubclass(kind, io.IOBase)


def _is_of_tensorboard(kind: type) -> bool:
    return kind.__name__ == "SummaryWriter" and "tensorboard" in str(kind.__module__)


def is_standard_stream(x: object) -> bool:
    return id(x) in map(id, (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__))


def is_only_written(file: Any, names: Set[object]) -> bool:
    """Returns whether code with these `names` can do nothing else with `file`."""
    if _is_of_tensorboard(type(file)) or is_standard_stream(file) or file.closed:
        return True
    may_be_read = file.readable() and not _READING.isdisjoint(names)
    return file.writable() and not may_be_read and _BYPASSING.isdisjoint(names)


def writers_of(file: Any) -> list[Writer]:
    """Returns the methods through which `file` is written. turns/writes.py mutes `print` itself."""
    if is_standard_stream(file):
        return []
    if _is_of_tensorboard(type(file)):
        return [Writer(x, "add_event") for x in (file.all_writers or {}).values()]
    methods = "write", "writelines", "close", *AROUND_WRITE
    return [] if file.closed else [Writer(file, name) for name in methods]


def cannot_be_saved(x: Any) -> bool:
    """Returns whether `x` keeps changing state where Python has no way to put it back."""
    kind: Any = type(x)
    if kind is types.BuiltinMethodType:  # such as `file.write`
        return is_file(x.__self__) and not is_standard_stream(x.__self__)
    if issubclass(kind, bytearray | array.array):
        return True
    return hasattr(kind, "__next__") and not objects.has_only_attributes(kind) and not _has_ended(x)


def _has_ended(iterator: object) -> bool:
    """Returns True for `model.parameters()` or a filter of them, once an optimizer has read it."""
    if isinstance(iterator, types.GeneratorType):
        return iterator.gi_frame is None
    sources = [x for x in gc.get_referents(iterator) if hasattr(type(x), "__next__")]
    return isinstance(iterator, filter | map) and bool(sources) and all(map(_has_ended, sources))
