"""Tells the writes of the script's other threads from those of a pass, which are undone.

    model.should_stop = True        # a watcher's assignment is noted, and made again after the pass

Python reports no assignment to a variable, or to an attribute of an ordinary object. So
thread_uses.py looks for those in advance.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from seqsync import _patches
from seqsync.torch._internals import compat

_ARGUMENTS_MAX = 32  # a longer container on a thread holds its data


class Assignment(NamedTuple):
    """Describes a write to the attributes or the buffers of a module."""

    table: dict[str, Any]
    name: str
    value: object


_lock = threading.RLock()  # it is held for one assignment, or while state is exchanged
_noted: dict[int, list[Assignment]] = {}  # by the thread that runs a pass


def of_script() -> list[threading.Thread]:
    """Returns the running threads, except for this one and those of seqsync."""
    own = threading.current_thread()
    return [x for x in threading.enumerate() if x is not own and not x.name.startswith("seqsync")]


def work_of(thread: threading.Thread) -> list[Any]:
    """Returns the functions that `thread` runs, with their arguments and its own attributes."""
    attributes = list(vars(thread).values())
    found = [thread.run, *attributes]
    for x in attributes:
        if type(x) in (tuple, list, dict) and len(x) <= _ARGUMENTS_MAX:
            found += x.values() if type(x) is dict else x
    return found


def held_back() -> contextlib.AbstractContextManager[object]:
    """Returns a block in which the assignments of other threads wait, except inside `noting`."""
    return _lock


@contextlib.contextmanager
def noting(assignments: list[Assignment]) -> Iterator[None]:
    """Collects the assignments of other threads. It belongs inside `held_back`."""
    _noted[threading.get_ident()] = assignments
    _lock.release()
    try:
        yield
    finally:
        _lock.acquire()
        del _noted[threading.get_ident()]


@functools.cache
def watch_assignments() -> None:
    """Begins to watch all modules, which a script without other threads is spared."""
    _patches.module_assignments.wrap(_assign)
    compat.never_begins_graph(nn.Module.__setattr__)  # FSDP1 assigns weights between graphs
    os.register_at_fork(
        before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
    )


@compat.never_begins_graph
def _assign(original: Any, module: nn.Module, name: str, value: object) -> None:
    if torch.compiler.is_compiling() or threading.get_ident() in _noted:
        original(module, name, value)
        return
    with _lock:
        original(module, name, value)
        for assignments in _noted.values():
            is_buffer = name not in vars(module) and "training" in vars(module)  # it is built
            table = compat.buffers_of(module) if is_buffer else vars(module)
            if name in table:
                assignments.append(Assignment(table, name, table[name]))
