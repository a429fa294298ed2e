"""Asks the daemon which ranks compute each rank's call. See daemon/plan/calls.h.

A call runs on a subgroup that contains its owner. Six ranks have these subgroups:

    0 1 2 3 4 5
    0 1 2 3|4 5
    0 1|2 3
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from seqsync.torch._models.call.cost import Cost
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.job import Job


def subgroups_of(rank: int, size: int) -> list[range]:
    """Returns the subgroups of two or more ranks that contain `rank`, the largest first."""
    subgroups = []
    for level in range((size - 1).bit_length(), 0, -1):
        first = rank - rank % 2**level
        subgroup = range(first, min(first + 2**level, size))
        if len(subgroup) > 1 and subgroup not in subgroups:
            subgroups.append(subgroup)
    return subgroups


def plan(
    job: Job, group: Group, costs: Sequence[Cost], speeds: Speeds, device: torch.device
) -> list[range]:
    """Returns the subgroup of each rank's call. All ranks pass the same `costs`. Collective."""
    if Cost() in costs:  # a call of unknown cost may be the longest, so none is split
        costs = [Cost()] * len(costs)
    return job.plan_calls(costs, job.rates(group, speeds, device))


def order(subgroups: Sequence[range]) -> list[int]:
    """Returns the owners of the split calls. With larger subgroups first, no rank waits."""
    owners = [owner for owner, subgroup in enumerate(subgroups) if len(subgroup) > 1]
    return sorted(owners, key=lambda owner: -len(subgroups[owner]))
