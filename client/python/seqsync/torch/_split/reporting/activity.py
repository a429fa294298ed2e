"""Notices whether this rank computes, waits for others or does nothing.

Nothing here waits for a GPU, or changes the statistics of its allocator.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch

from seqsync import _patches, _waits
from seqsync.torch._internals import compat
from seqsync.torch._models.call import collectives
from seqsync.torch._split.reporting.training import training

_CHILDREN_MAX = 128
_WINDOW_SECONDS = 2.0  # over which the use of processors is measured
_MAIN_SHARE = 0.02  # of a processor; writing a file to a slow disk needs little more
_PROCESS_SHARE = 0.25  # which the threads that only poll stay below


class _GroupCounts:
    """Counts the collectives that this rank begins in each process group.

    Gloo's own numbers include sends and receives, of which ranks may make different numbers.
    """

    def __init__(self) -> None:
        self.begun: Counter[str | None] = Counter()
        self.transferred_at: int | None = None  # `training.calls` at the latest send or receive
        self._thread = threading.local()
        collectives.watch(self._count)
        _patches.transfers.wrap(self._transfer)

    def _count(self, arguments: tuple[object, ...]) -> None:
        name = compat.name_of_group(arguments)
        if name is None:
            return
        if getattr(self._thread, "transfers", False):
            self.transferred_at = training.calls
        else:
            self.begun[f"group {name}"] += 1

    def _transfer(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._thread.transfers = True
        try:
            return method(*args, **kwargs)
        finally:
            self._thread.transfers = False


_group_counts = functools.cache(_GroupCounts)


def _resident_peak() -> int:
    """Returns it in bytes, or 0. `getrusage` would include the peak of the launcher."""
    try:
        with open("/proc/self/status", "rb") as status:
            found = re.search(rb"VmHWM:\s*(\d+) kB", status.read())
    except OSError:
        return 0
    return 1024 * int(found[1]) if found else 0


def _seconds_of_children() -> float:
    """Returns the processor time of the programs that this rank has started, such as a scorer."""
    ended = os.times()
    ticks = 0
    found = _children_of(str(os.getpid()))
    for pid in itertools.islice(found, _CHILDREN_MAX):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:15]))  # utime to cstime in proc(5)
            found += _children_of(pid)
    return ended.children_user + ended.children_system + ticks / os.sysconf("SC_CLK_TCK")


def _children_of(pid: str) -> list[str]:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{pid}/children") as file:
        return file.read().split()
    return []


class Activity:
    """Follows this rank through calls of `sample`. All ranks must create it at the same line."""

    def __init__(self) -> None:
        self.gpu: torch.device | None = None
        self.peak_bytes = 0
        self.counters: dict[str, int] = {}  # the collectives begun, by communicator
        self.moved_at = self.busy_at = self._window_start = _waits.running_time()
        self._groups = _group_counts()
        self._groups.begun.clear()
        self._progress: object = None
        self._gpu_peak = 0
        self._main_clock = time.pthread_getcpuclockid(threading.main_thread().ident or 0)
        self._used = self._processor_seconds()

    def may_wait(self) -> bool:
        """Returns whether the rank may be in a wait that its counters do not show."""
        return _waits.is_waiting() or self._groups.transferred_at == training.calls

    def sample(self, of_jobs: dict[str, int]) -> None:
        """Updates the attributes. `of_jobs` has the collectives begun in the jobs of seqsync."""
        now = _waits.running_time()
        of_groups = {name: self._groups.begun[name] for name in compat.collectives_begun()}
        self.counters = of_jobs | of_groups
        progress = self.counters, training.calls, training.steps, self._sample_memory()
        if progress != self._progress:
            self._progress = progress
            self.moved_at = now
        if (seconds := now - self._window_start) >= _WINDOW_SECONDS:
            used = self._processor_seconds()
            main, process = (new - old for new, old in zip(used, self._used, strict=True))
            if main > _MAIN_SHARE * seconds or process > _PROCESS_SHARE * seconds:
                self.busy_at = now
            self._used = used
            self._window_start = now

    def _processor_seconds(self) -> tuple[float, float]:
        return time.clock_gettime(self._main_clock), time.process_time() + _seconds_of_children()

    def _sample_memory(self) -> int:
        """Updates the peak, and returns the GPU's allocations, which show the work of any model."""
        if self.gpu is None:
            self.peak_bytes = _resident_peak()
            return 0
        statistics = torch.cuda.memory_stats_as_nested_dict(self.gpu)
        peak = statistics["allocated_bytes"]["all"]["peak"]
        self.peak_bytes = self._gpu_peak = max(self._gpu_peak, peak)  # the script may reset it
        return int(statistics["allocation"]["all"]["allocated"])
