"""What the planner is told about the model and the hardware."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

from seqsync import _c
from seqsync.errors import Error
from seqsync.torch._plan.shapes import Layer

PAIR_FLOPS = 3.5 * 4  # of a query, a key and an element of a head, in both passes
_PARAMETER_FLOPS = 3 * 2  # of a token and a parameter, likewise
# What a GPU loses by merging partial results, even with the script's kernel. Both are estimates.
MERGE_SLOWDOWN = 1.05  # for its smaller kernel calls, and its copies and sums in float32
MERGE_SECONDS = 3e-4  # in each layer, for its further launches
# The bandwidths of GPUs, unless they are given or are measured to be lower.
NVLINK = 2e11
NETWORK = 5e10


@dataclasses.dataclass(frozen=True)
class Speeds:
    """The speeds of the hardware for which batches are planned.

    They affect which rank gets which tokens, and so change results only by rounding.

    Args:
        flops: The floating-point operations per second that a rank reaches in attention. The
            default is 3e14 with the device transport, and 5e10 with the daemon's. If the daemons
            are on several hosts, it is 5e10 for each thread, or 1e11 with AVX-512.
        bandwidth: The bytes per second that a node receives from other nodes. By default it is
            measured once. Between GPUs it is rounded to 5e10, 1e10, 2e9 or 1e8, and between CPUs to
            a power of ten in bits per second. With Gloo, the default is 5e10.
        local_bandwidth: The bytes per second that a rank receives from others on its node, with
            the device transport. Between GPUs it is measured once by default, and rounded to 2e11,
            2e10 or 4e9. With Gloo, the default is 2e11.

    Raises:
        Error: A speed is not a number from 1 to 1e18.

    Example:
        speeds = seqsync.torch.Speeds(flops=1.5e14, bandwidth=25e9 / 8, local_bandwidth=2e10)
        model = seqsync.torch.parallelize(model, speeds=speeds)
    """

    flops: float | None = None
    bandwidth: float | None = None
    local_bandwidth: float | None = None

    def __post_init__(self) -> None:
        for name, x in vars(self).items():
            if x is not None and not (isinstance(x, int | float) and 1 <= x <= 1e18):
                raise Error(f"Speeds: {name} is {x!r}, but must be a number from 1 to 1e18")


def of_devices(speeds: Speeds) -> tuple[float, float, float]:
    return speeds.flops or 3e14, speeds.bandwidth or NETWORK, speeds.local_bandwidth or NVLINK


def describe(
    layers: Sequence[tuple[Layer, int, int]], parameters: int, speeds: Speeds
) -> _c.Workload:
    """`layers` has each shape with its count and its space. A token meets `parameters` weights."""
    workload = _c.Workload()
    rates = (speeds.flops or 0, speeds.bandwidth or 0)
    if widths := sum(n * x.heads * x.width for x, n, _ in layers if not x.cross):
        work = _PARAMETER_FLOPS * parameters / (PAIR_FLOPS * widths)
        workload.token_work = min(math.ceil(work), _c.TOKEN_WORK_MAX)
    if on_device := [each for each in layers if each[0].on_device]:
        for _, count, space in on_device:
            workload.layers[space] = min(workload.layers[space] + count, _c.WORKLOAD_SIZE_MAX // 4)
        main = max(on_device, key=lambda each: (not each[0].cross, each[1]))[0]
        sizes = (min(x, _c.WORKLOAD_SIZE_MAX) for x in (main.heads, main.kv_heads, main.width))
        workload.heads, workload.heads_kv, workload.head_dim = sizes
        workload.element_bytes = main.dtype.itemsize
        rates = of_devices(speeds)[:2]
    workload.rank_rate, workload.link_rate = map(int, rates)
    return workload
