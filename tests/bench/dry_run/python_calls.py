"""Counts the calls of Python functions in all threads.

`sys.setprofile` reaches neither autograd's threads nor others that already run. So this uses
Python's C API, with a profiler in C that hardly slows the step down.
"""

import ctypes
import functools
import subprocess
import tempfile
from collections.abc import Callable

PROFILER = """
long calls;
int on_event(void *object, void *frame, int event, void *argument)
{
    calls += event == 0; /* PyTrace_CALL */
    return 0;
}
"""


@functools.cache
def _profiler() -> ctypes.CDLL:
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/profiler.so"
        command = "gcc", "-shared", "-fPIC", "-x", "c", "-", "-o", path
        subprocess.run(command, input=PROFILER, text=True, check=True)
        return ctypes.CDLL(path)


def _set_profiler(on_event: object) -> None:
    api = ctypes.pythonapi
    if hasattr(api, "PyEval_SetProfileAllThreads"):  # from Python 3.12 on
        api.PyEval_SetProfileAllThreads(on_event, None)
        return
    for name in "PyInterpreterState_Main", "PyInterpreterState_ThreadHead", "PyThreadState_Next":
        getattr(api, name).restype = ctypes.c_void_p
    thread = api.PyInterpreterState_ThreadHead(ctypes.c_void_p(api.PyInterpreterState_Main()))
    while thread:
        api._PyEval_SetProfile(ctypes.c_void_p(thread), on_event, None)
        thread = api.PyThreadState_Next(ctypes.c_void_p(thread))


def count(function: Callable[[], object]) -> int:
    """Runs `function`. Threads that it starts are left out."""
    calls = ctypes.c_long.in_dll(_profiler(), "calls")
    calls.value = 0
    _set_profiler(_profiler().on_event)
    try:
        function()
    finally:
        _set_profiler(None)
    return calls.value
