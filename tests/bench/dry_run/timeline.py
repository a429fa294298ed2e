"""Replays the operations of all ranks with their costs.

A kernel starts once the host has launched it and its streams allow it. The host waits for its GPU
where the trace does, and when the queue of launches is full. All ranks begin a step together and
with idle GPUs, as in a script that reads each loss.
"""

import collections

from dry_run import costs


class Rank:
    def __init__(self, operations, host_factor):
        self.operations = operations
        self._host_factor = host_factor
        self.spans = []  # the start and the end of each operation so far
        self._host = 0.0  # when it has dealt with the latest one
        self._starts = collections.defaultdict(list)  # of each stream's operations so far
        self._ends = collections.defaultdict(list)
        self._free = {"nvlink": 0.0, "network": 0.0}

    @property
    def next(self):
        return self.operations[len(self.spans)] if len(self.spans) < len(self.operations) else None

    @property
    def seconds(self):
        return max(end for _, end in self.spans)

    def _launched(self, operation):
        starts = self._starts[operation.stream]
        has_room = starts[-costs.QUEUED_LAUNCHES] if len(starts) >= costs.QUEUED_LAUNCHES else 0
        return max(self._host + operation.host_seconds * self._host_factor, has_room)

    def ready(self, operation):
        """When the next operation could start on this rank."""
        times = [self._launched(operation), *self._ends[operation.stream][-1:]]
        times += [self._ends[stream][-1 - lag] for stream, lag in operation.lags]
        times += [self._free[link] for link in self._links(operation)]
        return max(times)

    def run(self, operation, start):
        end = start + operation.cost.seconds
        self.spans.append((start, end))
        if operation.stream is None:
            self._host = end
            return
        self._host = self._launched(operation)
        self._starts[operation.stream].append(start)
        self._ends[operation.stream].append(end)
        for link in self._links(operation):
            self._free[link] = end

    def _links(self, operation):
        transfer = operation.transfer
        return [link for link in self._free if getattr(transfer, link)] if transfer else ()

    def overlapped_bytes(self, kind):
        """The bytes of the transfers of `kind` that move while products or attention run."""
        timed = list(zip(self.operations, self.spans, strict=True))
        busy = [span for each, span in timed if each.attention or each.cost.kind == "products"]
        total = 0
        for each, (start, end) in timed:
            if each.cost.kind == kind:
                shared = sum(max(0, min(end, b) - max(start, a)) for a, b in busy)
                total += each.size * min(1, shared / (end - start))
        return total


def _meetings(operation):
    return [(operation.copy, each) for each in operation.transfer.meetings]


def replay(operations_by_rank, host_factor=1):
    """Returns a finished `Rank` for each list of operations. The factor scales the host's times."""
    ranks = [Rank(operations, host_factor) for operations in operations_by_rank]
    missing = collections.Counter()  # the ranks that have not reached a meeting
    for rank in ranks:
        for each in rank.operations:
            if each.transfer:
                missing.update(_meetings(each))
    latest = collections.Counter()  # arrival at a meeting
    awaited = {}  # the meetings at which a rank stands

    def advance(rank):
        """Returns whether the rank has run an operation or has reached a meeting."""
        has_moved = False
        while operation := rank.next:
            start = rank.ready(operation)
            if operation.transfer:
                if rank not in awaited:
                    has_moved = True
                    awaited[rank] = _meetings(operation)
                    for meeting in awaited[rank]:
                        missing[meeting] -= 1
                        latest[meeting] = max(latest[meeting], start)
                if any(missing[meeting] for meeting in awaited[rank]):
                    break
                start = max(latest[meeting] for meeting in awaited.pop(rank))
            rank.run(operation, start)
            has_moved = True
        return has_moved

    while any(rank.next for rank in ranks):
        moves = [advance(rank) for rank in ranks]
        assert any(moves), "the ranks' transfers have no common order"
    return ranks
