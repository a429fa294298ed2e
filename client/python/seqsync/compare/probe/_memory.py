"""Follows the peak of this process's memory, and the phase of training in which it is reached."""

from __future__ import annotations

import functools
import re
import resource
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from seqsync._patching import after_import
from seqsync.compare.records import PeakPhase, RankRecord


@dataclass
class _Readings:
    """Keeps the greatest readings, since a script may reset PyTorch's statistics in each step."""

    peak: int = 0
    peak_phase: str = ""
    in_use: dict[str, int] = field(default_factory=dict)  # at the end of each phase

    def add(self, phase: str, peak: int, in_use: int) -> None:
        if peak > self.peak:
            self.peak = peak
            self.peak_phase = phase
        self.in_use[phase] = max(self.in_use.get(phase, 0), in_use)


_host = _Readings()
_allocated = _Readings()
_reserved = _Readings()


def end_of(phase: str) -> None:
    status = Path("/proc/self/status").read_text()
    sizes = {name: int(x) << 10 for name, x in re.findall(r"(Vm\w+):\s*(\d+)", status)}
    # gVisor has no VmHWM. The figure of getrusage comes second, since it may be the launcher's.
    peak = sizes.get("VmHWM") or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
    _host.add(phase, max(peak, sizes["VmRSS"]), sizes["VmRSS"])
    if torch.cuda.is_initialized():
        _allocated.add(phase, torch.cuda.max_memory_allocated(), torch.cuda.memory_allocated())
        _reserved.add(phase, torch.cuda.max_memory_reserved(), torch.cuda.memory_reserved())


def leave_out_probe_of_links() -> None:
    def patch(gpu_links: Any) -> None:
        gpu_links.complete = functools.partial(_uncounted, gpu_links.complete)

    after_import("seqsync.torch._transport.gpu_links", patch)


def _uncounted(function: Callable[..., Any], *args: Any) -> Any:
    """Calls `function`, and leaves the GPU memory that it needs meanwhile out of the peak."""
    end_of(PeakPhase.FORWARD)
    try:
        return function(*args)
    finally:
        torch.cuda.reset_peak_memory_stats()


def write_to(record: RankRecord) -> None:
    readings = _allocated if record.gpu else _host
    record.peak_bytes = readings.peak
    record.peak_phase = readings.peak_phase
    record.start_bytes = readings.in_use.get(PeakPhase.START, 0)
    record.forward_bytes = readings.in_use.get(PeakPhase.FORWARD, 0)
    record.resting_bytes = readings.in_use.get(PeakPhase.UPDATE, 0)
    if record.gpu:
        record.reserved_bytes = _reserved.peak
        free, total = torch.cuda.mem_get_info()
        outside = total - free - torch.cuda.memory_reserved()
        record.outside_bytes = max(record.outside_bytes, outside)
