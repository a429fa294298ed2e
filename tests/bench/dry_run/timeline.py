"""Replays the launches of all ranks with their costs, as if no GPU ever waited for its host."""

import bisect
import collections
from typing import NamedTuple

from dry_run.costs import Cost
from dry_run.network import Transfer


class Operation(NamedTuple):
    stream: int
    clock: dict[int, int]  # as in `simulated_gpu.Launch`
    cost: Cost
    transfer: Transfer | None


class Rank:
    def __init__(self, operations):
        self.operations = operations
        self.spans = []  # the start and the end of each operation so far
        self._numbers = collections.defaultdict(list)  # of each stream's operations so far
        self._ends = collections.defaultdict(list)
        self._free = {"nvlink": 0.0, "network": 0.0}

    @property
    def next(self):
        return self.operations[len(self.spans)] if len(self.spans) < len(self.operations) else None

    @property
    def seconds(self):
        return max(end for _, end in self.spans)

    def ready(self):
        """When the next operation could start on this rank."""
        times = [0.0, *(self._free[link] for link in self._links())]
        for stream, number in self.next.clock.items():
            if count := bisect.bisect(self._numbers[stream], number):
                times.append(self._ends[stream][count - 1])
        return max(times)

    def run(self, start):
        stream, clock, cost, _ = self.next
        end = start + cost.seconds
        for link in self._links():
            self._free[link] = end
        self._numbers[stream].append(clock[stream])
        self._ends[stream].append(end)
        self.spans.append((start, end))

    def _links(self):
        transfer = self.next.transfer
        return [link for link in self._free if transfer and getattr(transfer, link)]

    def overlapped_bytes(self, kind):
        """The bytes of the transfers of `kind` that move while products or attention run."""
        timed = list(zip(self.operations, self.spans, strict=True))
        busy = [span for each, span in timed if not each.transfer and each.cost.kind != "memory"]
        total = 0
        for each, (start, end) in timed:
            if each.cost.kind == kind:
                shared = sum(max(0, min(end, b) - max(start, a)) for a, b in busy)
                total += each.transfer.size * min(1, shared / (end - start))
        return total


def replay(operations_by_rank):
    """Returns a finished `Rank` for each list of operations."""
    ranks = [Rank(operations) for operations in operations_by_rank]
    expected = collections.defaultdict(set)
    for rank in ranks:
        for each in rank.operations:
            for meeting in each.transfer.meetings if each.transfer else ():
                expected[meeting].add(rank)
    arrivals = collections.defaultdict(dict)

    def advance(rank):
        while operation := rank.next:
            start = rank.ready()
            meetings = operation.transfer.meetings if operation.transfer else ()
            for meeting in meetings:
                arrivals[meeting][rank] = start
            if any(len(arrivals[meeting]) < len(expected[meeting]) for meeting in meetings):
                return
            rank.run(max([start, *(max(arrivals[meeting].values()) for meeting in meetings)]))

    while any(rank.next for rank in ranks):
        before = sum(len(rank.spans) for rank in ranks), sum(map(len, arrivals.values()))
        for rank in ranks:
            advance(rank)
        after = sum(len(rank.spans) for rank in ranks), sum(map(len, arrivals.values()))
        assert after != before, "the ranks' transfers have no common order"
    return ranks
