"""A data-parallel script with a batch on each rank, with and without SEQSYNC_SPLIT.

An epoch has too many steps to run, so they are grouped by their longest batch, and the median step
of each group stands for it. The plain run also gets the same samples sorted by length, which
balances its ranks. seqsync gains from having seen a long batch, so an epoch runs before and after
the longest one.
"""

import bisect
import contextlib
import itertools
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
from seqsync.torch._split.state import operands

K = 1024
GROUP = 8
EPOCH_STEPS = 4000
BOUNDS = 2 * K, 4 * K, 16 * K, 32 * K, 64 * K
# The histogram of MagiAttention's benchmark: the most tokens of each bin, and its percentage.
DOCUMENTS = {
    **{10: 0.22, 50: 2.91, 100: 5.2, 200: 10.23, 500: 28.19, K: 24.64, 2 * K: 15.65, 4 * K: 7.34},
    **{8 * K: 3.05, 16 * K: 1.29, 32 * K: 0.85, 64 * K: 0.14, 128 * K: 0.17, 192 * K: 0.14},
}


Steps = list[tuple[float, list]]  # each with its weight, and the batch of each rank


class Row(NamedTuple):
    title: str
    steps: Steps
    over_plain: Target
    over_sorted: Target | None = None  # for an epoch


class Comparison(NamedTuple):
    model: models.Llama
    first: list  # the batch of each rank in the warm-up
    rows: list[Row]
    sorted_epoch: Steps


def draw_document(draw):
    ends = list(DOCUMENTS)
    (number,) = draw.choices(range(len(ends)), DOCUMENTS.values())
    return [[min(draw.randint(ends[number - 1] + 1 if number else 2, ends[number]), 128 * K)]]


def tokens_of(batch):
    return batch[0][0]


def epoch(is_sorted=False):
    """Returns a step for each range of the longest batch between `BOUNDS`, with its share.

    The shortest step comes first. With `is_sorted`, a step has samples of neighbouring lengths.
    """

    def longest(step):
        return max(map(tokens_of, step))

    draw = random.Random(0)
    batches = [draw_document(draw) for _ in range(GROUP * EPOCH_STEPS)]
    if is_sorted:
        batches.sort(key=tokens_of)
    steps = [batches[start : start + GROUP] for start in range(0, len(batches), GROUP)]
    groups = [[] for _ in range(len(BOUNDS) + 1)]
    for step in sorted(steps, key=longest):
        groups[bisect.bisect_left(BOUNDS, longest(step))].append(step)
    return [(len(x) / EPOCH_STEPS, x[len(x) // 2]) for x in groups if x]


def equal(tokens, count=GROUP):
    return [(1, [[[tokens]]] * count)]


def after_first(steps):
    """Adds a step that does not count. seqsync takes cuDNN only for shapes that have repeated."""
    return [(0, steps[0][1]), *steps]


def one_long(long, short, count=GROUP):
    """Returns a step in which only the first rank of each group has a long batch."""
    return [short if rank % GROUP else long for rank in range(count)]


def jobs():
    """Returns the `Comparison` of each name."""
    longest = [[128 * K]], [[8 * K]]
    short = "Llama 8B, batches of 8k after one of 128k"
    short_target = Target(1.02, reached=1.041, spread=ESTIMATE_SPREAD)
    on_one_node = [
        Row(
            "Llama 8B, documents, short steps first",
            epoch(),
            over_plain=Target(None, reached=4.35, spread=0.22),
            over_sorted=Target(None, reached=13.69, spread=0.21),
        ),
        Row(short, [(0, one_long(*longest)), *equal(8 * K)], short_target),
        Row(
            "Llama 8B, documents after one of 128k",
            epoch(),
            over_plain=Target(0.7, reached=0.534, spread=0.22),
            over_sorted=Target(None, reached=1.776, spread=0.17),
        ),
        Row(
            "Llama 8B, equal batches of 32k",
            after_first(equal(32 * K)),
            over_plain=Target(1.15, reached=1.691, spread=0.12),
        ),
        Row(
            "Llama 8B, equal batches of 128k",
            equal(128 * K),
            over_plain=Target(1.05, reached=1.045, spread=ESTIMATE_SPREAD),
        ),
    ]
    on_two = [Row(f"{short}, two nodes", equal(8 * K, 16), short_target)]
    return {
        "turns": Comparison(
            models.Llama(), one_long([[K]], [[16]]), on_one_node, epoch(is_sorted=True)
        ),
        "turns-16": Comparison(models.Llama(), one_long(*longest, 16), on_two, []),
    }


def run(name):
    """Returns the rows of a job."""
    model, first, rows, sorted_epoch = jobs()[name]
    steps = [batches for row in rows for _, batches in row.steps]
    # The time of a plain step does not depend on earlier ones, so each runs only once.
    plain_steps = []
    for weight, batches in itertools.chain(*(row.steps for row in rows), sorted_epoch):
        if weight and batches not in plain_steps:
            plain_steps.append(batches)
    plain, _ = _estimates(model, first, plain_steps, _plain)
    split, peaks = _estimates(model, first, steps, _split)

    def mean_plain_step(steps):
        return sum(weight * plain[plain_steps.index(each)] for weight, each in steps if weight)

    if sorted_epoch:
        when_sorted = mean_plain_step(sorted_epoch)
        yield exact_row(f"{name}: estimated plain step, sorted by length", when_sorted, "s")
    remaining = iter(split)
    for row in rows:
        title = f"{name}: {row.title}"
        before = mean_plain_step(row.steps)
        after = sum(weight * next(remaining) for weight, _ in row.steps)
        yield exact_row(f"{title}, estimated step without the variable", before, "s")
        yield exact_row(f"{title}, over that", after / before, "ratio", row.over_plain)
        if row.over_sorted:
            label = f"{title}, over the sorted plain run"
            yield exact_row(label, after / when_sorted, "ratio", row.over_sorted)
    if name == "turns":  # whose last step has a turn for every batch, and the longest
        *others, in_turns = peaks
        label = f"{name}: peak memory over that with a turn for every batch"
        yield exact_row(label, max(others) / in_turns, "ratio", Target(1.02, reached=0.964))


def _estimates(model, first, steps, train):
    """Returns the seconds of each step, and the peak of each.

    cuDNN's plans are left out. Here the plain run builds them in every step, but in a whole epoch
    lengths repeat.
    """
    # The first step teaches seqsync the model. The second ends the replay with which FSDP2 begins.
    job = Job(model, [first, first, *steps], len(first), depth=3)
    runs, peaks = zip(*ranks.run(job, train=train), strict=True)
    seconds = []
    for number in range(len(steps)):
        figures = Figures(job, [each._replace(steps=[each.steps[number]]) for each in runs])
        seconds.append(figures.seconds(operations.without_plans))
    return seconds, [max(of_step) for of_step in zip(*peaks, strict=True)]


@contextlib.contextmanager
def planned_as_whole(job, model, all_parameters):
    """Has seqsync plan its turns, too, as it would for all layers."""
    transformer = AssumedTransformer.like(model)._replace(weights=all_parameters)
    with (
        # The operands have no values.
        mock.patch.object(operands.Operands, "_place_of_fault", lambda *_, **__: None),
        ranks.planned_as_whole(job, model, all_parameters),
        mock.patch.object(AssumedTransformer, "like", lambda _: transformer),
        mock.patch.object(planner, "_bytes_of_pass", lambda _: 3 * 2 * all_parameters),
    ):
        yield


def _split(job):
    set_variable(GROUP)
    return _plain(job)


def _plain(job):
    """Returns the `Run`, and the peak of each step after the warm-up."""
    model, blocks, all_parameters = ranks.build(job)
    job.model.enable_checkpoints(model)
    ranks.shard_weights(model, blocks)
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    reference = host.Reference()
    steps = []
    peaks = []
    with planned_as_whole(job, model, all_parameters):
        for batches in job.batches:
            torch.cuda.reset_peak_memory_stats()
            loss = job.model.script(model, batches[int(os.environ["RANK"])])
            steps.append(ranks.traced_step(model, loss, reference)[1])
            peaks.append(torch.cuda.max_memory_allocated())
    return Run(steps[job.warm_up :]), peaks[job.warm_up :]
