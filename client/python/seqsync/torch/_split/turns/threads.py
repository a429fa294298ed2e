"""Runs passes on a thread of their own, in the surroundings that the script gave its call.

The later turns run while the script is in `backward()`. On autograd's thread, FSDP2 and seqsync
would take their forward passes for those of a checkpoint. The thread lives as long as the process,
since cuDNN keeps its plans for each thread.
"""

from __future__ import annotations

import contextlib
import contextvars
import copy
import os
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch

from seqsync.torch._internals import compat, profiling

T = TypeVar("T")

_ATTENTION_KERNELS = "flash", "mem_efficient", "math", "cudnn"


class _Worker:
    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.thread: threading.Thread | None = None
        self.tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()  # its caller waits

    def run(self) -> None:
        while True:
            self.tasks.get()()


_worker = _Worker()
os.register_at_fork(after_in_child=_worker.reset)


def on_worker(device: torch.device, function: Callable[[], T]) -> T:
    """Calls `function` on the worker thread, and returns its result.

    The worker gets what autograd gives its own threads: the profiler, the modes of operators, and
    the compiler's settings. This wait has no deadline, since each wait inside `function` has one.
    """
    if is_worker():
        return function()
    stream = torch.cuda.current_stream(device) if device.type == "cuda" else None
    threads = torch.get_num_threads()
    profiled = profiling.of_this_thread()
    modes = compat.ActiveModes([], compat.active_modes().of_operators)
    objects = compat.objects_for_autograd()
    variables = (objects.pop("context", None) or contextvars.copy_context()).copy()
    results: list[T] = []
    errors: list[BaseException] = []
    is_done = threading.Event()

    def task() -> None:
        try:
            if stream is not None:
                torch.cuda.set_device(device)
                torch.cuda.set_stream(stream)
            if torch.get_num_threads() != threads:
                torch.set_num_threads(threads)
            compat.set_objects_for_autograd(objects)
            with profiled, compat.with_modes(modes), torch.enable_grad():
                # Autograd's thread for the device may be the one that waits for this task.
                with torch.autograd.set_multithreading_enabled(False):
                    results.append(variables.run(function))
        except BaseException as error:
            errors.append(error)
        finally:
            is_done.set()

    if _worker.thread is None:
        _worker.thread = threading.Thread(target=_worker.run, name="seqsync turns", daemon=True)
        _worker.thread.start()
    _worker.tasks.put(task)
    is_done.wait()
    if errors:
        raise errors.pop()  # in a variable, it would form a cycle that keeps the activations
    return results.pop()


def is_worker() -> bool:
    return threading.current_thread() is _worker.thread


class Surroundings:
    """Saves the `with` blocks in which the script has made a call, such as autocast."""

    def __init__(self, device: torch.device) -> None:
        kinds = dict.fromkeys(["cpu", device.type])
        self._autocast = {
            x: torch.get_autocast_dtype(x) for x in kinds if torch.is_autocast_enabled(x)
        }
        self.dtype = torch.get_default_dtype()
        self._caches = torch.is_autocast_cache_enabled()
        self._modes = compat.active_modes()
        self._saving_hooks = compat.saved_tensors_hooks()
        self._kernels = _enabled_kernels()
        self._variables = contextvars.copy_context()

    @property
    def has_float16(self) -> bool:
        return torch.float16 in self._autocast.values()

    def for_repeat(self) -> Surroundings:
        """Returns these without a FLOP counter, which must count each pass once."""
        repeated = copy.copy(self)
        repeated._modes = _without_counters(self._modes)
        return repeated

    def for_other_process(self) -> Surroundings:
        """Returns these without the objects of this process, so that they can be pickled."""
        portable = copy.copy(self)
        portable._modes = compat.ActiveModes([], [])
        portable._saving_hooks = None
        del portable._variables
        return portable

    def run_unobserved(self, function: Callable[[], T]) -> T:
        """Calls `function` like `run`, but without the script's hooks on saved tensors.

        Those hooks may count the passes, and do not expect this one.
        """
        if self._saving_hooks is None:
            return self.run(function)
        offloading = torch.autograd.graph.save_on_cpu()  # which such hooks usually do
        unobserved = copy.copy(self)
        unobserved._saving_hooks = offloading.pack_hook, offloading.unpack_hook
        return unobserved.run(function)

    def run(self, function: Callable[[], T]) -> T:
        """Calls `function` inside those blocks. The script's own thread is still in them."""
        torch.clear_autocast_cache()  # the casts of weights belong to the graph of one pass
        try:
            if not is_worker():
                return function()
            with self.entered():
                return self._variables.copy().run(function)
        finally:
            torch.clear_autocast_cache()

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for kind, dtype in self._autocast.items():
                stack.enter_context(torch.autocast(kind, dtype, cache_enabled=self._caches))
            stack.enter_context(compat.with_modes(self._modes))
            if self._saving_hooks:
                stack.enter_context(torch.autograd.graph.saved_tensors_hooks(*self._saving_hooks))
            stack.enter_context(self.kernels())
            stack.enter_context(default_dtype(self.dtype))
            yield

    @contextlib.contextmanager
    def kernels(self) -> Iterator[None]:
        """Chooses the kernels of attention as at the call, also for a checkpoint's repeat."""
        present = _enabled_kernels()
        _enable_kernels(self._kernels)
        try:
            yield
        finally:
            _enable_kernels(present)


@contextlib.contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    """Sets PyTorch's default dtype for the duration of the block.

    Lightning's "bf16-true" has another one during the call than during `backward()`.
    """
    present = torch.get_default_dtype()
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(present)


def uncounted() -> contextlib.AbstractContextManager[None]:
    """Returns a block whose operators no `FlopCounterMode` sees."""
    modes = compat.ActiveModes([], compat.active_modes().of_operators)
    return compat.with_modes(_without_counters(modes))


def _without_counters(modes: compat.ActiveModes) -> compat.ActiveModes:
    others = [mode for mode in modes.of_operators if not compat.counts_flops(mode)]
    return compat.ActiveModes(modes.of_functions, others)


def _enabled_kernels() -> dict[str, Any]:
    flags = torch.backends.cuda
    return {name: getattr(flags, f"{name}_sdp_enabled")() for name in _ATTENTION_KERNELS}


def _enable_kernels(enabled: dict[str, Any]) -> None:
    for name, is_enabled in enabled.items():
        getattr(torch.backends.cuda, f"enable_{name}_sdp")(is_enabled)
