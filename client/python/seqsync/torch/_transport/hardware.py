"""What the ranks of a job find out about their processors and their network, and agree on."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import time
import zlib
from pathlib import Path
from typing import NamedTuple

import torch

from seqsync.torch._transport.group import Group

FAST = 10e9 / 8  # bytes per second. From here on, a daemon's own estimate applies.
_PROBE_BYTES = (1 << 16, 1 << 18, 1 << 20, 1 << 22)
_PROBE_SECONDS = 0.05
_PROBES = 3
# A link never exceeds its nominal speed, but may stay far below it.
_ROUNDS_UP_FROM = 0.25

_bandwidth = 0  # bytes per second, once this process has been told or has measured it


class Hardware(NamedTuple):
    nodes: list[int]  # that of each rank
    has_network: bool  # False if all nodes share one network stack
    flops: float  # of the slowest rank on its CPU, from its threads and its vector width
    torch_bfloat16: bool  # whether PyTorch's bf16 attention is the faster one on any rank's CPU

    @staticmethod
    def of(group: Group, node: int) -> Hardware:
        """Collective."""
        flags = _cpu_flags()
        flops = torch.get_num_threads() * (10**11 if "avx512f" in flags else 5 * 10**10)
        # Our kernel has no AMX, and multiplies in bf16 only on AMD's processors.
        is_faster = "amx_bf16" in flags or ("avx512_bf16" in flags and "AuthenticAMD" not in flags)
        gathered = group.numbers(node, _network_stack(), flops, is_faster)
        nodes, stacks, rates, faster = zip(*gathered, strict=True)
        has_network = len({*nodes}) > 1 and len({*stacks}) > 1
        return Hardware([*nodes], has_network, min(rates), any(faster))


@functools.cache
def _cpu_flags() -> frozenset[str]:
    """Those of the first processor, and its vendor."""
    with contextlib.suppress(OSError), open("/proc/cpuinfo") as lines:
        first = itertools.takewhile(str.strip, lines)
        found = [line for line in first if line.startswith(("flags", "vendor_id"))]
        return frozenset(" ".join(found).split())
    return frozenset()


def _network_stack() -> int:
    with contextlib.suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
        return zlib.crc32(boot + os.readlink(b"/proc/self/ns/net"))
    return zlib.crc32(os.fsencode(os.uname().nodename))


def bandwidth(group: Group, nodes: list[int]) -> int:
    """Bytes per second between the nodes, coarsened. Collective.

    It is measured only if no rank knows it, so it stays the same for later jobs of a process and
    for the later generations of an elastic job.
    """
    global _bandwidth
    known = [each for (each,) in group.numbers(_bandwidth) if each]
    _bandwidth = min(known) if known else coarsen(_measure(group, nodes))
    return _bandwidth


def coarsen(bytes_per_second: float) -> int:
    """To a power of ten in bits per second, from 1 Mbit/s to `FAST`."""
    power = math.floor(math.log10(8 * bytes_per_second / _ROUNDS_UP_FROM))
    return int(min(10 ** max(power, 6) / 8, FAST))


def _measure(group: Group, nodes: list[int]) -> float:
    """From ever larger transfers, less the time of an almost empty one."""
    latency = _transfer(group, nodes, 8)
    for size in _PROBE_BYTES:
        seconds = _transfer(group, nodes, size)
        if seconds - latency > _PROBE_SECONDS:
            break
    return size / max(seconds - latency, seconds / 4)


def _transfer(group: Group, nodes: list[int], size: int) -> float:
    """The seconds of the best of a few rounds in which each node sends `size` bytes to the next."""
    ring = [nodes.index(node) for node in dict.fromkeys(nodes)]
    send = [0] * group.size
    receive = [0] * group.size
    times = []
    if group.rank in ring:
        at = ring.index(group.rank)
        send[ring[(at + 1) % len(ring)]] = receive[ring[at - 1]] = size // 8
    data = torch.zeros(sum(send), dtype=torch.int64, device="cpu")
    for _ in range(_PROBES):
        group.transport.barrier()
        start = time.perf_counter_ns()
        group.transport.all_to_all(data, send, receive)
        times.append(time.perf_counter_ns() - start)
    slowest: list[int] = [max(each) for each in zip(*group.numbers(*times), strict=True)]
    return min(slowest) * 1e-9
