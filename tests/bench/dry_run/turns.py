"""A data-parallel script with a batch on each rank, with and without SEQSYNC_SPLIT.

A run begins with its longest batch. An epoch has too many steps to run, so they are grouped by
their longest batch, and the median step of each group stands for it.
"""

import bisect
import dataclasses
import os
import random
import warnings
from typing import NamedTuple
from unittest import mock

import torch
from result_rows import ESTIMATE_SPREAD, Target, exact_row
from turns.support import set_variable

from dry_run import host, models, operations, ranks
from dry_run.figures import Figures
from dry_run.ranks import Job, Run
from seqsync.torch._models.cost import AssumedTransformer
from seqsync.torch._split.short import planner
from seqsync.torch._split.turns import operands

K = 1024
GROUP = 8
EPOCH_STEPS = 4000
# The histogram of MagiAttention's benchmark: the most tokens of each bin, and its percentage.
DOCUMENTS = {
    **{10: 0.22, 50: 2.91, 100: 5.2, 200: 10.23, 500: 28.19, K: 24.64, 2 * K: 15.65, 4 * K: 7.34},
    **{8 * K: 3.05, 16 * K: 1.29, 32 * K: 0.85, 64 * K: 0.14, 128 * K: 0.17, 192 * K: 0.14},
}
# The buckets of Open-Sora 2.0's second stage: latent frames, and the patches along a side.
BUCKETS = [
    (frames, side) for side in (16, 48) for frames in range(1, 34) if frames != 18 or side > 16
]


class Row(NamedTuple):
    title: str
    goal: float
    reached: float
    steps: list[tuple[float, list]]  # each with its weight, and the batch of each rank
    has_plans: bool = True  # of cuDNN; a run with equal lengths builds them only once


@dataclasses.dataclass
class Clips(models.Wan):
    """A batch is a bucket."""

    def script(self, model, bucket):
        frames, side = bucket
        return models.Wan(frame=(side, side)).script(model, frames)


def draw_document(draw):
    ends = list(DOCUMENTS)
    (number,) = draw.choices(range(len(ends)), DOCUMENTS.values())
    return [[min(draw.randint(ends[number - 1] + 1 if number else 2, ends[number]), 128 * K)]]


def epoch(draw_batch, tokens_of, bounds):
    """Returns a step for each range of the longest batch between `bounds`, with its share."""

    def longest(step):
        return max(map(tokens_of, step))

    draw = random.Random(0)
    steps = [[draw_batch(draw) for _ in range(GROUP)] for _ in range(EPOCH_STEPS)]
    groups = [[] for _ in range(len(bounds) + 1)]
    for step in sorted(steps, key=longest):
        groups[bisect.bisect_left(bounds, longest(step))].append(step)
    return [(len(x) / EPOCH_STEPS, x[len(x) // 2]) for x in groups if x]


def equal(tokens, count=GROUP):
    return [(1, [[[tokens]]] * count)]


def after_first(steps):
    """Adds a step that does not count. seqsync takes cuDNN only for shapes that have repeated."""
    return [(0, steps[0][1]), *steps]


def jobs():
    """Returns the model, the longest batch and the rows of each."""
    short = "batches of 8k after one of 128k"
    documents = epoch(draw_document, lambda x: x[0][0], [2 * K, 4 * K, 16 * K, 32 * K, 64 * K])
    clips = epoch(lambda draw: draw.choice(BUCKETS), lambda x: x[0] * x[1] ** 2, [48 * K, 64 * K])
    on_one_node = [
        Row(f"Llama 8B, {short}", 1.02, 1.041, equal(8 * K), has_plans=False),
        Row("Llama 8B, an epoch of documents", 0.7, 0.535, documents),
        Row(
            "Llama 8B, equal batches of 32k",
            1.15,
            1.278,
            after_first(equal(32 * K)),
            has_plans=False,
        ),
        Row("Llama 8B, equal batches of 128k", 1.05, 1.045, equal(128 * K), has_plans=False),
    ]
    on_two = [Row(f"Llama 8B, {short}, two nodes", 1.02, 1.041, equal(8 * K, 16), has_plans=False)]
    return {
        "turns": (models.Llama(), [[128 * K]], on_one_node),
        "turns-16": (models.Llama(), [[128 * K]], on_two),
        "turns-wan": (
            Clips(),
            max(BUCKETS),
            [Row("Wan 14B, an epoch of clips", 0.45, 0.413, clips)],
        ),
    }


def run(name):
    """Returns the rows of a job."""
    model, longest, rows = jobs()[name]
    steps = [batches for row in rows for _, batches in row.steps]
    # The first step teaches seqsync the model. The second ends the replay with which FSDP2 begins.
    first = [batch if rank % GROUP else longest for rank, batch in enumerate(steps[0])]
    job = Job(model, [first, first, *steps], len(first), depth=3)
    plain, split = (ranks.run(job, train=train) for train in (_plain, _split))
    start = 0
    for row in rows:
        numbers = range(start, start + len(row.steps))
        start = numbers.stop
        yield from _rows(name, row, job, numbers, plain, split)
    if name == "turns":  # whose last step has a turn for every batch, and the longest
        *others, in_turns = (max(x) for x in zip(*(peaks for _, peaks in split), strict=True))
        label = f"{name}: peak memory over that with a turn for every batch"
        yield exact_row(label, max(others) / in_turns, "ratio", Target(1.02, reached=0.94))


def _rows(name, row, job, numbers, plain, split):
    def seconds(results, change):
        total = 0
        for (weight, _), number in zip(row.steps, numbers, strict=True):
            runs = [each._replace(steps=[each.steps[number]]) for each, _ in results]
            total += weight * Figures(job, runs).seconds(change)
        return total

    change = list if row.has_plans else operations.without_plans
    before, after = seconds(plain, change), seconds(split, change)
    yield exact_row(f"{name}: {row.title}, estimated step without the variable", before, "s")
    target = Target(row.goal, row.reached, ESTIMATE_SPREAD)
    yield exact_row(f"{name}: {row.title}, over that", after / before, "ratio", target)
    if row.has_plans:
        before, after = (seconds(x, operations.without_plans) for x in (plain, split))
        yield exact_row(f"{name}: {row.title}, the same without plans", after / before, "ratio")


def _split(job):
    set_variable(GROUP)
    return _plain(job)


def _plain(job):
    """Returns the `Run`, and the peak of each step after the warm-up."""
    model, blocks, all_parameters = ranks.build(job)
    job.model.enable_checkpoints(model)
    ranks.shard_weights(model, blocks)
    transformer = AssumedTransformer.like(model)._replace(weights=all_parameters)
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    reference = host.Reference()
    steps = []
    peaks = []
    with (
        # The operands have no values.
        mock.patch.object(operands.Operands, "_place_of_fault", lambda *_: None),
        # The turns are planned as for all layers too.
        ranks.planned_as_whole(job, model, all_parameters),
        mock.patch.object(AssumedTransformer, "like", lambda _: transformer),
        mock.patch.object(planner, "_bytes_of_pass", lambda _: 3 * 2 * all_parameters),
    ):
        for batches in job.batches:
            torch.cuda.reset_peak_memory_stats()
            loss = job.model.script(model, batches[int(os.environ["RANK"])])
            steps.append(ranks.traced_step(model, loss, reference)[1])
            peaks.append(torch.cuda.max_memory_allocated())
    return Run(steps[job.warm_up :], [], 0, max(peaks), 0, 0, []), peaks[job.warm_up :]
