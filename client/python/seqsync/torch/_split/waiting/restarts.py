"""Finds out whether a group may start its forward pass again, while FSDP spans several groups.

The second start gathers the weights again. A group that has gone on would not take part, or would
send the shards of another layer. It never looks for a restart, so the ranks make an offer.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

from seqsync import _waits
from seqsync.torch._internals import compat
from seqsync.torch._split.waiting import offers


def begin_attempt(size: int) -> Callable[[], str | None]:
    """Returns a function that says why this group of `size` ranks cannot come back here, if so."""
    before = _collectives_with_other_groups(size)

    def why_not() -> str | None:
        count = _collectives_with_other_groups(size) - before
        if not count:  # as when each group has all shards of the weights
            return None
        kind = f"restart after {count} collectives"
        return offers.offer(kind, dist.get_world_size(), False, offers.LONG_WAIT_SECONDS).why_alone

    return why_not


def _collectives_with_other_groups(size: int) -> int:
    if not offers.are_possible():
        return 0
    first = dist.get_rank() // size * size
    counts = compat.collectives_begun(beyond=range(first, first + size))
    return sum(counts.values()) + _waits.collectives_of_all_ranks()
