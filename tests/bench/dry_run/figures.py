"""The figures of a whole model's step, from runs with few layers."""

import collections
import dataclasses

from dry_run import costs, ranks, timeline


@dataclasses.dataclass
class Figures:
    step: collections.Counter
    layer: collections.Counter  # what one more layer adds
    fullest: float  # the tokens of the fullest rank over the mean
    fullest_at_first: float  # the same in the first step
    warnings: list[str]

    @property
    def kernels(self):
        return [name for name in costs.ATTENTION if self.step[name]]


def measure(job):
    """Extends the difference between two depths to all layers. One depth gives only `fullest`."""
    runs = ranks.run(job)
    step, layer = collections.Counter(), collections.Counter()
    if len(runs) > 1:
        few, more = map(_totals, runs)
        shallow, deep = job.depths
        for name in few | more:
            layer[name] = (more[name] - few[name]) / (deep - shallow)
            step[name] = more[name] + layer[name] * (job.model.layers - deep)
    fullest = _over_mean([each.tokens for each in runs[-1]])
    at_first = _over_mean([each.first_tokens for each in runs[-1]])
    warnings = sorted({text for steps in runs for each in steps for text in each.warnings})
    return Figures(step, layer, fullest, at_first, warnings)


def _over_mean(values):
    return max(values) * len(values) / sum(values)


def _totals(steps):
    """Each figure is that of the rank on which it is largest."""
    largest = collections.Counter()
    for step, rank in zip(steps, timeline.replay([each.operations for each in steps]), strict=True):
        own = collections.Counter(seconds=rank.seconds, waits=step.waits, peak=step.peak_bytes)
        own["overlapped"] = rank.overlapped_bytes("all-reduce")
        for _, _, cost, transfer in step.operations:
            if transfer:
                own.update({transfer.kind: 1, f"{transfer.kind} bytes": transfer.size})
                own.update(collectives=1, nvlink=transfer.nvlink, network=transfer.network)
            else:
                own.update({"launches": 1, cost.kind: cost.seconds, "busy": cost.seconds})
        largest |= own
    return largest
