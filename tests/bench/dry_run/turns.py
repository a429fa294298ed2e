"""A data-parallel script with a batch on each rank, with and without SEQSYNC_SPLIT.

The plain run also gets the samples of an epoch sorted by length, which balances its ranks.
"""

import contextlib
import functools
import gc
import os
import warnings
from typing import NamedTuple
from unittest import mock

import mock_gpu
import torch
from result_rows import exact_row
from support.split.variable import set_variable

from dry_run import full_depth, host, operations, ranks, workloads
from dry_run.figures import Figures
from dry_run.ranks import Job, Run
from seqsync.torch._core.gpu import cudnn_plans
from seqsync.torch._sharded.operand_check import Operands
from seqsync.torch._split.prediction.planner import Planner

DEPTH = 3
H100_MIB = 81559
LONGEST_INDEX = 140_000  # more than a batch has tokens, but less than large checksums have


class Traced(NamedTuple):
    """One step of one rank."""

    operations: list[operations.Operation]
    peak: int
    plan: list[int]  # the number of ranks for each rank's batch


def run(name):
    """Yields the rows of a job."""
    comparison = workloads.jobs()[name]
    plain, token_bytes = plain_seconds(comparison)
    job = job_of(comparison, [step for row in comparison.rows for _, step in row.steps])
    split = functools.partial(_split, comparison, token_bytes)
    by_step = list(zip(*ranks.run(job, train=split, memory_mib=H100_MIB), strict=True))

    def mean_plain_step(steps):
        return sum(weight * plain[step] for weight, step in steps if weight)

    remaining = iter(by_step)
    for row in comparison.rows:
        after = 0
        for (weight, step), by_rank in zip(row.steps, remaining, strict=False):
            if weight:
                seconds = seconds_of(job, by_rank)
                after += weight * seconds
                times = f"{seconds:.2f} s, plain {plain[step]:.2f} s"
                print(f"{weight:7.1%} {step} on {by_rank[0].plan} ranks: {times}")
        title = f"{name}: {row.title}"
        before = mean_plain_step(row.steps)
        yield exact_row(f"{title}, estimated step without the variable", before, "s")
        yield exact_row(f"{title}, over that", after / before, "ratio", row.target)
        if when_sorted := mean_plain_step(row.sorted_steps):
            yield exact_row(f"{title}, sorted plain run over that", when_sorted / before, "ratio")
    if comparison.peak:
        *others, in_turns = (max(x.peak for x in by_rank) for by_rank in by_step)
        label = f"{name}: peak memory over that with a turn for every batch"
        yield exact_row(label, max(others) / in_turns, "ratio", comparison.peak)


def job_of(comparison, steps):
    """The first step teaches seqsync the model, and the second ends FSDP2's first replay."""
    first = comparison.first
    batches = [first, first, *steps]
    return Job(comparison.model, batches, len(first), has_fsdp=comparison.has_fsdp, depth=DEPTH)


def plain_seconds(comparison):
    """Returns the time of each step, and the bytes that a layer saves for a token.

    A plain step does not depend on earlier ones, so each runs only once.
    """
    weighted = (each for row in comparison.rows for each in (*row.steps, *row.sorted_steps))
    steps = list(dict.fromkeys(step for weight, step in weighted if weight))
    job = job_of(comparison, steps)
    results = ranks.run(job, train=functools.partial(_plain, comparison))
    traced, token_bytes = zip(*results, strict=True)
    by_step = zip(steps, *traced, strict=True)
    return {step: seconds_of(job, by_rank) for step, *by_rank in by_step}, max(token_bytes)


def seconds_of(job, by_rank):
    """Leaves out cuDNN's plans. Here each plain step builds some, but an epoch repeats lengths."""
    return Figures(job, [Run([x.operations]) for x in by_rank]).seconds(operations.without_plans)


def without_checks_of_operands():
    """The operands have no values."""
    return mock.patch.object(Operands, "_place_of_fault", lambda *_, **__: None)


def _plain(comparison, job):
    model, blocks = full_depth.build(job, comparison.has_checkpoints)
    traced = train(job, model)
    tokens = 8192
    return traced, full_depth.saved_by_layer(blocks, job.model.script(model, tokens)) / tokens


@contextlib.contextmanager
def split_model(comparison, token_bytes, job):
    os.environ.update(mock_gpu.settings(longest_index=LONGEST_INDEX))
    set_variable(comparison.split)
    model, _ = full_depth.build(job, comparison.has_checkpoints)
    _in_use = full_depth.other_memory(model)
    with (
        without_checks_of_operands(),
        ranks.planned_as_whole(job, model, ranks.parameters(model)),
        full_depth.predicting_more(token_bytes * (job.model.layers - job.depth)),
    ):
        yield model


def _split(comparison, token_bytes, job):
    with split_model(comparison, token_bytes, job) as model:
        return train(job, model)


def train(job, model):
    """Returns the steps after the warm-up."""
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    reference = host.Reference()
    original = Planner.plan
    plans = [[]]
    traced = []

    def plan(planner, costs, fits_whole, *others):
        # Turns for the further, equal batches would double the benchmark's time.
        if job.warm_up and not traced:
            fits_whole = [rank % workloads.GROUP > 1 for rank in range(len(costs))]
        plans.append(original(planner, costs, fits_whole, *others))
        return plans[-1]

    with mock.patch.object(Planner, "plan", plan):
        for step in job.batches:
            gc.collect()
            gc.freeze()  # or searching the earlier traces would count as the host's time
            torch.cuda.reset_peak_memory_stats()
            loss = job.model.script(model, step[int(os.environ["RANK"])])
            # Equal batches repeat their shapes, so seqsync would soon take cuDNN for them.
            plan_seconds = cudnn_plans.PLAN_SECONDS if len(set(step)) > 1 else 0
            with mock.patch.object(cudnn_plans, "PLAN_SECONDS", plan_seconds):
                done = ranks.traced_step(model, loss, reference)[1]
            traced.append(Traced(done, torch.cuda.max_memory_allocated(), plans[-1]))
    return traced[job.warm_up :]
