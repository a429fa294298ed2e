"""Limits the fragmentation of PyTorch's CUDA allocator by shards that change their size.

The allocator splits a cached block for a smaller tensor, but never joins two for a larger one. So
the largest shard so far gets new blocks for all its activations, beside the cached ones. Those
belong to the model, so rounding the sizes of seqsync's own buffers would not help.
"""

from __future__ import annotations

import re
from typing import NamedTuple

import torch

from seqsync.torch._internals import compat

_CACHE_MIN = 1 << 30  # bytes; a smaller cache is not worth a wait for the GPU
_FRAGMENTED_SHARE = 0.05  # of the reserved memory; any run leaves some of it unused
_ADVICE = (
    "The GPU's memory is fragmented: its free blocks together would have sufficed. Set "
    "PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True before the script starts."
)
_UNITS = {"bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_SIZE = rf"(\d+\.?\d*) ({'|'.join(_UNITS)})"
# The figures in PyTorch's message, in the order of `Shortage`. The last one may be missing.
_FIGURES = (
    f"Tried to allocate {_SIZE}",
    f"capacity of {_SIZE}",
    f"{_SIZE} is free",
    f"{_SIZE} is allocated",
    f"{_SIZE} is reserved(?: by PyTorch)? but unallocated",
    f"{_SIZE} allowed",
)


def allocator_bytes(device: torch.device, kind: str, when: str = "current") -> int:
    """Returns the "allocated" or "reserved" bytes of a GPU, or their "peak". A CPU gives 0."""
    if device.type != "cuda":
        return 0
    return int(torch.cuda.memory_stats_as_nested_dict(device)[f"{kind}_bytes"]["all"][when])


class Shortage(NamedTuple):
    """Holds the bytes of a GPU at the moment when an allocation has failed.

    They come from the error's message. By the time that seqsync sees the error, the allocator's
    statistics miss what has been freed since, and the error may be that of another rank.
    """

    requested: int
    capacity: int
    free: int
    allocated: int
    cached: int
    allowed: int | None = None  # by `set_per_process_memory_fraction`

    @classmethod
    def of(cls, message: str) -> Shortage | None:
        """Returns None if `message` is not that of PyTorch's caching allocator."""
        found = [re.search(figure, message) for figure in _FIGURES]
        if not all(found[:-1]):
            return None
        return cls(*(int(float(x[1]) * _UNITS[x[2]]) for x in found if x))

    @property
    def needed(self) -> int:
        return self.allocated + self.requested

    @property
    def outside(self) -> int:
        """Says how much other processes, CUDA and NCCL have."""
        return self.capacity - self.free - self.allocated - self.cached

    @property
    def is_fragmented(self) -> bool:
        reserved = self.allocated + self.cached
        room = min(reserved + self.free, self.allowed or self.capacity)
        return self.needed <= room and self.cached >= _FRAGMENTED_SHARE * reserved


class LargestShard:
    """Empties the cache for each new record, of which n batches in random order have about ln n."""

    def __init__(self) -> None:
        self._size = 0

    def prepare_for(self, size: int, device: torch.device) -> None:
        """`size` counts tokens or bytes."""
        # Sampling may add a token in each call.
        if size <= self._size or not torch.is_grad_enabled() or compat.in_backward():
            return
        is_first = not self._size
        self._size = size
        if not is_first and is_cache_worth_emptying(device):
            torch.cuda.empty_cache()


def is_cache_worth_emptying(device: torch.device) -> bool:
    if allocator_bytes(device, "reserved") - allocator_bytes(device, "allocated") < _CACHE_MIN:
        return False
    with torch.cuda.device(device):
        return not (torch.cuda.is_current_stream_capturing() or _has_expandable_segments())


def bytes_of_other_processes(message: str, shortage: Shortage) -> int | None:
    """Reads the processes that the allocator's `message` lists, or returns None if it has none.

    In a container, it lists this process too under a foreign number.
    """
    own = re.findall(f"this process has {_SIZE}", message)
    listed = own or re.findall(rf"Process \d+ has {_SIZE}", message)
    sizes = (int(float(number) * _UNITS[unit]) for number, unit in listed)
    own_bytes = min((x for x in sizes if x >= shortage.allocated + shortage.cached), default=None)
    return None if own_bytes is None else shortage.capacity - shortage.free - own_bytes


def shortened(message: str) -> str:
    """Reduces the allocator's message to its figures, since other ranks get only its start."""
    if Shortage.of(message) is None:
        return message
    start, _, _ = message.partition(". ")
    found = (re.search(figure, message) for figure in _FIGURES)
    return f"{start}. {', '.join(x[0] for x in found if x)}".replace(" by PyTorch", "")


def advice(shortage: Shortage | None) -> str | None:
    """Returns the remedy for fragmentation, if that has made the allocation fail."""
    return (
        _ADVICE if shortage and shortage.is_fragmented and not _has_expandable_segments() else None
    )


def with_advice(message: str) -> str:
    text = advice(Shortage.of(message))
    return f"{message} {text}" if text and text not in message else message


def remove_advice(error: BaseException) -> None:
    if _ADVICE in str(error):
        error.args = (str(error).replace(f" {_ADVICE}", ""),)


def _has_expandable_segments() -> bool:
    """Asks the allocator. A library may turn them on, or the variable may be set too late."""
    if not torch.cuda.is_initialized() or torch.cuda.get_allocator_backend() != "native":
        return False
    return any(x["is_expandable"] for x in torch.cuda.memory_snapshot())
