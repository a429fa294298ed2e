"""Measures the bandwidths between GPUs, for the planner.

Each is rounded to one of a few classes, so that a repeated run has the same plans. The limits lie
between the speeds of common links.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable

import torch
import torch.distributed as dist

from seqsync.torch._plan.workload import NETWORK, NVLINK, Speeds
from seqsync.torch._transport.communicator import Communicator, Communicators
from seqsync.torch._transport.group import Group

# The bytes per second that a plan assumes, by the least measurement of that class.
_LOCAL_CLASSES = {
    6e10: NVLINK,
    8e9: 2e10,  # PCIe 4 or 5
    0: 4e9,  # few lanes, or copies through the host
}
_NETWORK_CLASSES = {
    1.6e10: NETWORK,  # 200 Gbit/s or more
    3.6e9: 1e10,  # 40 to 100 Gbit/s
    4e8: 2e9,  # 10 or 25 Gbit/s
    0: 1e8,
}
# What a rank sends in a round. It takes twice that memory, and gives it back. On NVLink, less would
# measure only the host's time for a launch.
_LOCAL_BYTES = 32 << 20
_NETWORK_BYTES = 8 << 20
_ROUNDS = 3

_known: dict[str, float] = {}  # the classes that this process has measured or been told
measured: dict[str, float] = {}  # before rounding, for the report of seqsync-compare


def complete(given: Speeds, links: Communicators, group: Group, nodes: list[int]) -> Speeds:
    """Returns `given` with the bandwidths of the links that `group` has. Collective.

    `nodes` has the node of each rank.
    """
    local = given.local_bandwidth
    if not local and len(links.node) > 1:
        local = _agreed(group, "local", _LOCAL_CLASSES, lambda: _within_node(links))
    network = given.bandwidth
    if not network and len(set(nodes)) > 1:
        network = _agreed(group, "network", _NETWORK_CLASSES, lambda: _between_nodes(links, nodes))
    return Speeds(given.flops, network, local)


def _agreed(
    group: Group, kind: str, classes: dict[float, float], measure: Callable[[], float]
) -> float:
    """Returns the class of the slowest rank. Later jobs of a process do not measure it again."""
    known = [each for each in group.objects(_known.get(kind)) if each]
    if not known:
        slowest = measured[kind] = min(group.objects(measure()))
        torch.cuda.empty_cache()  # the script's tensors would pin parts of the probe's blocks
        known = [speed for least, speed in classes.items() if slowest >= least][:1]
    _known[kind] = min(known)
    return _known[kind]


def _within_node(links: Communicators) -> float:
    """Returns the bytes per second that this rank receives, while all of its node exchange."""
    share = _LOCAL_BYTES // (len(links.node) - 1) // 16 * 16  # NCCL copies aligned bytes faster
    sizes = [0 if rank == links.rank else share for rank in links.node]
    return sum(sizes) / _seconds(links.of(links.node), sizes, sizes)


def _between_nodes(links: Communicators, nodes: list[int]) -> float:
    """Returns the bytes per second that a node receives, while each rank sends to the next node."""
    size = len(nodes)
    shift = max(Counter(nodes).values())
    if all(nodes[rank] == nodes[rank - shift] for rank in range(size)):  # the nodes alternate
        shift = 1
    leaving = [0] * size
    leaving[(links.rank + shift) % size] = _NETWORK_BYTES
    arriving = [0] * size
    arriving[links.rank - shift] = _NETWORK_BYTES
    crossing = sum(nodes[rank] != nodes[rank - shift] for rank in range(size))
    return crossing / len(set(nodes)) * _NETWORK_BYTES / _seconds(links.whole, leaving, arriving)


def _seconds(communicator: Communicator, leaving: list[int], arriving: list[int]) -> float:
    """Returns the time of the best of a few all-to-alls. The first also waits for late ranks."""
    device = communicator.device
    source = torch.zeros(sum(leaving), dtype=torch.uint8, device=device)
    result = source.new_empty(sum(arriving))
    arguments = result, source, arriving, leaving, dist.AllToAllOptions()
    stream = torch.cuda.current_stream(device)
    events = [torch.cuda.Event(enable_timing=True) for _ in range(_ROUNDS + 1)]
    events[0].record(stream)
    for event in events[1:]:
        communicator.start("alltoall_base", *arguments)()
        event.record(stream)
    events[-1].synchronize()  # the watch ends a wait for a rank that hangs
    milliseconds: float = min(start.elapsed_time(end) for start, end in itertools.pairwise(events))
    return max(milliseconds * 1e-3, 1e-6)  # the resolution of events
