"""Asks the daemon which ranks compute each rank's call. See daemon/plan/calls.h.

A call runs on a block that contains its owner. Six ranks have these blocks:

    0 1 2 3 4 5
    0 1 2 3|4 5
    0 1|2 3
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from seqsync.torch._models.separate.cost import Cost
from seqsync.torch._plan.workload import Speeds
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.job import Job


def blocks_of(rank: int, size: int) -> list[range]:
    """Returns the blocks of two or more ranks that contain `rank`, the largest first."""
    blocks = []
    for level in range((size - 1).bit_length(), 0, -1):
        first = rank - rank % 2**level
        block = range(first, min(first + 2**level, size))
        if len(block) > 1 and block not in blocks:
            blocks.append(block)
    return blocks


def plan(
    job: Job, group: Group, costs: Sequence[Cost], speeds: Speeds, device: torch.device
) -> list[range]:
    """Returns the block of each rank's call. All ranks pass the same `costs`. Collective."""
    if Cost() in costs:  # a call of unknown cost may be the longest, so none is split
        costs = [Cost()] * len(costs)
    return [call.ranks for call in job.plan_calls(costs, job.rates(group, speeds, device))]


def order(blocks: Sequence[range]) -> list[int]:
    """Returns the owners of the split calls. With larger blocks first, no rank waits."""
    owners = [owner for owner, block in enumerate(blocks) if len(block) > 1]
    return sorted(owners, key=lambda owner: -len(blocks[owner]))
