"""Finds out how much memory this rank may still allocate."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import torch

from seqsync import _run_job
from seqsync.torch._core.gpu.allocator import allocator_bytes as allocator_bytes

_STEPS = 64  # The room on a GPU is rounded down to this part of its memory, so that runs repeat.
_CGROUPS = Path("/sys/fs/cgroup")
# For cgroups of version 2 and 1: the files of the limit and the use, and the key of the page cache
_CGROUP_NAMES = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}


def free_bytes(device: torch.device) -> float:
    """Returns the room for a call. It waits for no GPU, and leaves the allocator's peak alone."""
    if device.type != "cuda":
        return _free_on_host()
    step = size_of_gpu(device) / _STEPS
    return exact_free_bytes(device) // step * step


def exact_free_bytes(device: torch.device) -> float:
    """Is for a GPU."""
    unused, _ = torch.cuda.mem_get_info(device)
    if torch.cuda.get_device_properties(device).is_integrated:  # CUDA counts the page cache as used
        unused = _available_on_host()
    usable = min(unused + allocator_bytes(device, "reserved"), size_of_gpu(device))
    return float(usable - allocator_bytes(device, "allocated"))


def size_of_gpu(device: torch.device) -> float:
    """Returns the most that this process could allocate, if it had the GPU to itself."""
    _, total = torch.cuda.mem_get_info(device)
    fraction_of = getattr(torch.cuda, "get_per_process_memory_fraction", None)  # since PyTorch 2.6
    fraction = min(fraction_of(device) if fraction_of else 1, 1)  # cudaMallocAsync has more
    return float(total * fraction)


def _free_on_host() -> float:
    """Returns half of this rank's share, since the kernel kills a process in place of an error."""
    share = _available_on_host() / _run_job.local_ranks()
    return 2.0 ** math.floor(math.log2(max(share / 2, 1)))


def _available_on_host() -> int:
    available = 1024 * _number_in(Path("/proc/meminfo"), "MemAvailable:")
    return min([available, *free_in_cgroups(_CGROUPS, Path("/proc/self/cgroup").read_text())])


def free_in_cgroups(root: Path, memberships: str) -> Iterator[int]:
    """Yields the bytes that are left below each limit of a container or a Slurm job."""
    for line in memberships.splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _CGROUP_NAMES:
            continue
        limit, use, cache = _CGROUP_NAMES[controller]
        own = Path(path.lstrip("/"))
        for folder in (root / controller / x for x in (own, *own.parents)):
            try:
                left = int((folder / limit).read_text()) - int((folder / use).read_text())
                yield left + _number_in(folder / "memory.stat", cache)
            except (OSError, ValueError):  # It has no limit, or the container hides it.
                continue


def _number_in(file: Path, key: str) -> int:
    words = file.read_text().split()
    return int(words[words.index(key) + 1])
