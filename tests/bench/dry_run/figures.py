"""The figures of a whole model's mean step."""

import collections
import dataclasses
import functools
import itertools
import statistics

from dry_run import costs, operations, timeline
from dry_run.ranks import Job, Run


@dataclasses.dataclass
class Figures:
    job: Job
    runs: list[Run]  # of each rank

    @functools.cached_property
    def _steps(self):
        """For each step, the operations of each rank with all layers."""
        depths = self.job.depth, self.job.model.layers
        return [
            [operations.extended(each, *depths) for each in operations.with_median_host(by_rank)]
            for by_rank in zip(*(run.steps for run in self.runs), strict=True)
        ]

    def traces(self):
        return itertools.chain(*self._steps)

    def _replays(self, change, host_factor):
        for by_rank in self._steps:
            yield timeline.replay(list(map(change, by_rank)), host_factor)

    def seconds(self, change=list, host_factor=1):
        """Returns the time of the mean step, after a `change` of each rank's operations."""
        replays = self._replays(change, host_factor)
        return statistics.mean(max(x.seconds for x in ranks) for ranks in replays)

    def overlapped_share(self, kind, host_factor):
        """Returns the share of the bytes of such transfers that move during computation."""
        ranks = [rank for ranks in self._replays(list, host_factor) for rank in ranks]
        total = sum(x.size for rank in ranks for x in rank.operations if x.cost.kind == kind)
        return sum(rank.overlapped_bytes(kind) for rank in ranks) / total

    def totals(self):
        """Returns the sums of the mean step. Each is that of the rank on which it is largest."""
        total = collections.Counter()
        for by_rank in self._steps:
            largest = collections.Counter()
            for each in by_rank:
                largest |= _sums(each)
            total += largest
        steps = len(self._steps)
        return collections.Counter({name: value / steps for name, value in total.items()})

    def in_a_block(self, kind):
        """Returns the most such operations in the forward pass of a block, plus those in a
        backward pass."""
        most = [0, 0]
        for run in self.runs:
            for step in run.steps:
                for direction, marks in enumerate(operations.marks_of(step)):
                    for start, end in itertools.pairwise(marks):
                        count = sum(each.cost.kind == kind for each in step[start:end])
                        most[direction] = max(most[direction], count)
        return sum(most)

    @property
    def main_kernel(self):
        """The kernel that does most of attention's work."""
        flops = collections.Counter()
        for run in self.runs:
            for step in run.steps:
                for each in step:
                    if each.attention:
                        flops[each.cost.kind] += each.attention.flops
        return max(costs.ATTENTION, key=flops.__getitem__)

    @property
    def fullest(self):
        """The tokens of the fullest rank over the mean, in the step in which that is largest."""
        return max(map(_over_mean, zip(*(run.tokens for run in self.runs), strict=True)))

    @property
    def fullest_at_first(self):
        return _over_mean([run.first_tokens for run in self.runs])

    def most_bytes(self, field):
        return max(getattr(run, field) for run in self.runs)

    @property
    def warnings(self):
        return sorted({text for run in self.runs for text in run.warnings})


def _over_mean(values):
    return max(values) * len(values) / sum(values)


def _sums(step):
    sums = collections.Counter()
    for each in step:
        kind = each.cost.kind
        sums["host"] += each.host_seconds
        if each.stream is None:
            sums[kind] += 1
        elif each.transfer:
            sums[kind] += 1
            sums["collectives"] += 1
            sums["nvlink"] += each.transfer.nvlink
            sums["network"] += each.transfer.network
        else:
            sums["launches"] += 1
            sums["attention" if each.attention else kind] += each.cost.seconds
    return sums
