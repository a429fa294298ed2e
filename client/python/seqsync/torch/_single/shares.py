"""Has the daemon divide a call among GPUs of unequal memory or speed. See daemon/plan/shares.h."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch

from seqsync.errors import Error, warn
from seqsync.torch._core.out_of_memory import is_out_of_memory
from seqsync.torch._single.process import process
from seqsync.torch._split.prediction import room

Shares = tuple[int, ...]  # of each rank; it is empty for equal ones

# The FLOPs of a multiprocessor in a cycle, with 16 bits and sums in float32, by compute capability
_FLOPS = {(7, 0): 1024, (8, 0): 2048, (9, 0): 4096, (10, 0): 8192, (10, 3): 8192}
_USUAL_FLOPS = 512  # as on GeForce cards


class Device(NamedTuple):
    free: float
    total: float
    rate: float = 1  # an estimate, so that it is the same in each run


def own_device() -> Device:
    if process.device.type != "cuda":
        return Device(0, 0)
    try:
        free, total = room.exact_free_bytes(process.device), room.size_of_gpu(process.device)
    except RuntimeError as error:  # CUDA needs memory to start.
        if not is_out_of_memory(error):
            raise
        return Device(0, math.inf)
    gpu = torch.cuda.get_device_properties(process.device)
    cycles = getattr(gpu, "clock_rate", 0) or 1  # An older PyTorch does not know it.
    flops = _FLOPS.get((gpu.major, gpu.minor), _USUAL_FLOPS)
    return Device(free, total, gpu.multi_processor_count * flops * cycles)


def plan(devices: Sequence[Device], whole_bytes: float) -> Shares:
    """`whole_bytes` is what the call would need on one GPU, or 0 if that is unknown."""
    if len(set(devices)) == 1:
        return ()
    described = [(max(int(x.free), 0), int(x.rate)) for x in devices]
    try:
        shares = process.context.runtime.jobs.current.plan_shares(described, int(whole_bytes))
    except Error as error:  # as while the daemon restarts
        warn(f"all GPUs get equal shares of a call, since {error}", key="equal shares")
        return ()
    return () if len(set(shares)) == 1 else shares
