"""Follows the peak of this process's memory, and the phase of training in which it is reached."""

from __future__ import annotations

import functools
import re
import resource
from collections import defaultdict
from collections.abc import Callable, Iterable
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
# By GPU, if this process has used it. The current device may be another rank's, since a script need
# not call `set_device`.
_allocated: defaultdict[int, _Readings] = defaultdict(_Readings)
_reserved: defaultdict[int, _Readings] = defaultdict(_Readings)


def end_of(phase: str) -> None:
    status = Path("/proc/self/status").read_text()
    sizes = {name: int(x) << 10 for name, x in re.findall(r"(Vm\w+):\s*(\d+)", status)}
    # gVisor has no VmHWM. The figure of getrusage comes second, since it may be the launcher's.
    peak = sizes.get("VmHWM") or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
    _host.add(phase, max(peak, sizes["VmRSS"]), sizes["VmRSS"])
    for gpu in range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0):
        if peak := torch.cuda.max_memory_allocated(gpu):  # This opens no context there.
            _allocated[gpu].add(phase, peak, torch.cuda.memory_allocated(gpu))
            reserved = torch.cuda.max_memory_reserved(gpu), torch.cuda.memory_reserved(gpu)
            _reserved[gpu].add(phase, *reserved)


def used_gpus() -> list[int]:
    """Returns those on which this process had allocated memory by the end of the latest phase."""
    return list(_allocated)


def leave_out_probe_of_links() -> None:
    def patch(gpu_links: Any) -> None:
        gpu_links.complete = functools.partial(uncounted, gpu_links.complete)

    after_import("seqsync.torch._transport.gpu_links", patch)


def uncounted(function: Callable[..., Any], *args: Any) -> Any:
    """Calls `function`, and leaves the GPU memory that it needs meanwhile out of the peak."""
    end_of(PeakPhase.FORWARD)
    try:
        return function(*args)
    finally:
        for gpu in used_gpus():
            torch.cuda.reset_peak_memory_stats(gpu)


def write_to(record: RankRecord, weights: Iterable[torch.Tensor] = ()) -> None:
    """Reports the fullest GPU that has some of the `weights`. If they are offloaded, any counts."""
    gpus = {x.device.index for x in weights if x.is_cuda} & _allocated.keys() or used_gpus()
    gpu = max(gpus, key=lambda index: _allocated[index].peak, default=None)
    readings = _host if gpu is None else _allocated[gpu]
    record.peak_bytes = readings.peak
    record.peak_phase = readings.peak_phase
    record.start_bytes = readings.in_use.get(PeakPhase.START, 0)
    record.forward_bytes = readings.in_use.get(PeakPhase.FORWARD, 0)
    record.resting_bytes = readings.in_use.get(PeakPhase.UPDATE, 0)
    if gpu is not None:
        record.gpu = torch.cuda.get_device_name(gpu)
        record.reserved_bytes = _reserved[gpu].peak
        free, total = torch.cuda.mem_get_info(gpu)
        outside = total - free - torch.cuda.memory_reserved(gpu)
        record.outside_bytes = max(record.outside_bytes, outside)
