"""Lets the running profiler of one thread record another thread, as it does those of autograd.

PyTorch keeps a profiler's callbacks and results in two thread-local variables of C++, and Python
has no function to pass them on. So this file calls the exported functions that autograd uses.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch

from seqsync.errors import warn
from seqsync.torch._internals import compat

_STATE_WORDS = 1 << 13  # for an `at::ThreadLocalState`, which has under 1 KiB


class _SharedPointer(ctypes.Structure):
    """Has room for a `std::shared_ptr`. C returns a struct of this size in memory, as C++ does."""

    _fields_ = [("words", ctypes.c_void_p * 4)]


class _Functions(NamedTuple):
    get_callbacks: Any
    set_callbacks: Any
    get_results: Any
    set_results: Any  # which moves from its argument
    save_state: Any
    restore_state: Any


_SYMBOLS = _Functions(
    ("_ZN2at24get_record_function_tls_Ev", ctypes.c_void_p),
    ("_ZN2at24set_record_function_tls_ERKNS_17RecordFunctionTLSE", None),
    ("_ZN3c1020ThreadLocalDebugInfo7currentEv", _SharedPointer),
    ("_ZN3c1020ThreadLocalDebugInfo22_forceCurrentDebugInfoESt10shared_ptrIS0_E", None),
    ("_ZN2at16ThreadLocalStateC1Ev", None),
    ("_ZN2at16ThreadLocalState19setThreadLocalStateERKS0_", None),
)


def of_this_thread() -> contextlib.AbstractContextManager[None]:
    """Returns a block for one worker thread, always the same. This thread must wait for its end."""
    functions = _functions() if compat.is_profiling() else None
    if functions is None:
        return contextlib.nullcontext()
    return _profiled(functions, functions.get_callbacks(), functions.get_results())


@contextlib.contextmanager
def _profiled(functions: _Functions, callbacks: int, results: _SharedPointer) -> Iterator[None]:
    idle = _idle_state()
    functions.set_results(ctypes.byref(results))
    functions.set_callbacks(ctypes.c_void_p(callbacks))
    try:
        yield
    finally:
        functions.restore_state(idle)


@functools.cache
def _idle_state() -> object:
    """Saves the worker's state without a profiler. It does so once, as PyTorch cannot free it."""
    functions = _functions()
    assert functions
    state = (ctypes.c_void_p * _STATE_WORDS)()
    functions.save_state(state)
    return state


@functools.cache
def _functions() -> _Functions | None:
    try:
        library = ctypes.PyDLL(str(Path(torch.__file__).with_name("lib") / "libtorch_python.so"))
        return _Functions(
            *(ctypes.PYFUNCTYPE(result)((name, library)) for name, result in _SYMBOLS)
        )
    except (OSError, AttributeError):
        warn("with this build of PyTorch, profiles lack the operators of the later turns")
        return None
