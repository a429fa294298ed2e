"""A data-parallel script with a batch on each rank, with and without SEQSYNC_SPLIT.

Mixed lengths have two further peers. The plain run also gets the samples of an epoch sorted by
length, which balances its ranks. And Ulysses splits each sample in a micro-batch of its own.
"""

import contextlib
import functools
import gc
import math
import os
from typing import NamedTuple
from unittest import mock

import mock_gpu
import torch
from result_rows import exact_row
from support.split.variable import set_variable

from dry_run import full_depth, host, operations, ranks, steady, workloads
from dry_run.figures import Figures
from dry_run.ranks import Job, Run
from dry_run.workloads import GROUP
from seqsync.torch._core.gpu import cudnn_plans
from seqsync.torch._sharded.operand_check import Operands
from seqsync.torch._split.prediction.planner import Planner

DEPTH = 3
H100_MIB = 81559
ATTEMPTS = 3  # for a step without early work
# Ulysses must pad for its ranks. With this multiple, fewer lengths have to be traced.
ULYSSES_MULTIPLE = 128


class Traced(NamedTuple):
    """One step of one rank."""

    operations: list[operations.Operation]
    peak: int
    plan: list[int]  # the number of ranks for each rank's batch
    early_work: int


def run(name):
    """Yields the rows of a job."""
    comparison = workloads.jobs()[name]
    plain, factors, token_bytes = plain_run(comparison)
    job = job_of(comparison, [step for row in comparison.rows for _, step in row.steps])
    split = functools.partial(_split, comparison, token_bytes)
    by_step = list(zip(*ranks.run(job, train=split, memory_mib=H100_MIB), strict=True))

    yield steady.row(name, sum(x.early_work for by_rank in by_step for x in by_rank))
    remaining = iter(by_step)
    for row in comparison.rows:
        traced = {step: next(remaining) for _, step in row.steps}
        for speed, factor in factors.items():
            title = f"{name}: {row.title}, {speed} host"
            yield from _rows(title, row, job, traced, plain, factor)
    if comparison.peak:
        *others, in_turns = (max(x.peak for x in by_rank) for by_rank in by_step)
        label = f"{name}: peak memory over that with a turn for every batch"
        yield exact_row(label, max(others) / in_turns, "ratio", comparison.peak)


def _rows(title, row, job, traced, plain, host_factor):
    def seconds(by_rank):
        return seconds_of(job, by_rank, host_factor)

    def with_ulysses(step):
        micro_batches = _ulysses_run(job.model, tuple(step for _, step in row.steps))
        return sum(seconds(micro_batches[x]) for x in _micro_batches(job.model, step))

    sides = {"split": lambda step: seconds(traced[step]), "plain": lambda x: seconds(plain[x])}
    if row.sorted_steps:
        sides["Ulysses"] = with_ulysses
    means = dict.fromkeys(sides, 0)
    for weight, step in row.steps:
        if weight:
            times = {side: of_step(step) for side, of_step in sides.items()}
            means = {side: means[side] + weight * times[side] for side in sides}
            text = ", ".join(f"{side} {x:.2f} s" for side, x in times.items())
            print(f"{weight:7.1%} {step} on {traced[step][0].plan} ranks: {text}")

    yield exact_row(f"{title}, plain step", means["plain"], "s")
    yield exact_row(f"{title}, over plain", means["split"] / means["plain"], "ratio", row.target)
    if row.sorted_steps:
        ratio = means["split"] / means["Ulysses"]
        yield exact_row(f"{title}, over Ulysses", ratio, "ratio", row.over_ulysses)
        yield exact_row(f"{title}, Ulysses over plain", means["Ulysses"] / means["plain"], "ratio")
        when_sorted = sum(weight * seconds(plain[step]) for weight, step in row.sorted_steps)
        yield exact_row(f"{title}, sorted over plain", when_sorted / means["plain"], "ratio")


def job_of(comparison, steps):
    """The first step teaches seqsync the model, and the second ends FSDP2's first replay."""
    first = comparison.first
    batches = [first, first, *steps]
    return Job(comparison.model, batches, len(first), has_fsdp=comparison.has_fsdp, depth=DEPTH)


def plain_run(comparison):
    """Returns each step's traces, the hosts' factors, and the bytes that a layer saves for a token.

    A plain step does not depend on earlier ones, so each runs only once.
    """
    weighted = (each for row in comparison.rows for each in (*row.steps, *row.sorted_steps))
    steps = list(dict.fromkeys(step for weight, step in weighted if weight))
    job = job_of(comparison, steps)
    results = ranks.run(job, train=functools.partial(_plain, comparison))
    traced, token_bytes = zip(*results, strict=True)
    factors = host.factors(Figures(job, [Run([x.operations for x in y]) for y in traced]).traces())
    return dict(zip(steps, zip(*traced, strict=True), strict=True)), factors, max(token_bytes)


def _ulysses_ranks(model):
    return math.gcd(GROUP, model.heads)


def _micro_batches(model, step):
    """Yields the steps in which each replica of Ulysses takes the samples of its ranks."""
    size = _ulysses_ranks(model)
    padded = [math.ceil(tokens / ULYSSES_MULTIPLE) * ULYSSES_MULTIPLE for tokens in step]
    for number in range(size):
        yield tuple(padded[rank // size * size + number] for rank in range(GROUP))


@functools.cache
def _ulysses_run(model, steps):
    """Returns the traces of each micro-batch. Each has all of FSDP2's transfers."""
    batches = sorted({each for step in steps for each in _micro_batches(model, step)})
    job = Job(model, [batches[0], *batches], GROUP, _ulysses_ranks(model), depth=DEPTH, warm_up=1)
    return dict(zip(batches, zip(*ranks.run(job, train=_ulysses), strict=True), strict=True))


def seconds_of(job, by_rank, host_factor):
    """Leaves out cuDNN's plans. Here each plain step builds some, but an epoch repeats lengths."""
    figures = Figures(job, [Run([x.operations]) for x in by_rank])
    return figures.seconds(operations.without_plans, host_factor)


def without_checks_of_operands():
    """The operands have no values."""
    return mock.patch.object(Operands, "_place_of_fault", lambda *_, **__: None)


def _plain(comparison, job):
    model, blocks, script = full_depth.build(job, comparison.has_checkpoints)
    traced = train(job, model, script)
    tokens = 8192
    return traced, full_depth.saved_by_layer(blocks, script(model, tokens)) / tokens


def _ulysses(job):
    model, _, script = full_depth.build(job, has_checkpoints=True)
    return train(job, model, script)


@contextlib.contextmanager
def split_model(comparison, token_bytes, job):
    """Builds the model under the variable. Yields `train` for it, which takes only a job."""
    os.environ.update(mock_gpu.settings(longest_index=workloads.LONGEST_INDEX))
    set_variable(comparison.split)
    with steady.watching() as early:
        model, _, script = full_depth.build(job, comparison.has_checkpoints)
        _in_use = full_depth.other_memory(model)
        with (
            without_checks_of_operands(),
            ranks.planned_as_whole(job, model, ranks.parameters(model)),
            full_depth.predicting_more(token_bytes * (job.model.layers - job.depth)),
        ):
            yield functools.partial(train, model=model, script=script, early=early)


def _split(comparison, token_bytes, job):
    with split_model(comparison, token_bytes, job) as train_model:
        return train_model(job)


def _on_any_rank(count):
    total = torch.tensor(count, device="cuda")
    torch.distributed.all_reduce(total)
    return bool(total)


def train(job, model, script, early=None):
    """Returns the steps after the warm-up.

    seqsync measures a batch that is longer than all earlier ones. Such a step runs again, since it
    stands for many steps of an epoch.
    """
    original = Planner.plan
    plans = [[]]
    traced = []

    def plan(planner, costs, fits_whole, *others):
        # Turns for the further, equal batches would double the benchmark's time.
        if job.warm_up and not traced:
            fits_whole = [rank % GROUP > 1 for rank in range(len(costs))]
        plans.append(original(planner, costs, fits_whole, *others))
        return plans[-1]

    def trace(step):
        gc.collect()
        gc.freeze()  # or searching the earlier traces would count as the host's time
        loss = script(model, step[int(os.environ["RANK"])])
        # Equal batches repeat their shapes, so seqsync would soon take cuDNN for them.
        plan_seconds = cudnn_plans.PLAN_SECONDS if len(set(step)) > 1 else 0
        with mock.patch.object(cudnn_plans, "PLAN_SECONDS", plan_seconds):
            done = ranks.traced_step(model, loss)[1]
        early_work = early.take_count() if early else 0
        return Traced(done, torch.cuda.max_memory_allocated(), plans[-1], early_work)

    with mock.patch.object(Planner, "plan", plan):
        for number, step in enumerate(job.batches):
            must_be_steady = early and number >= job.warm_up
            if must_be_steady:
                early.skip_early_steps()
            torch.cuda.reset_peak_memory_stats()
            for _ in range(ATTEMPTS):
                result = trace(step)
                if not (must_be_steady and _on_any_rank(result.early_work)):
                    break
            traced.append(result)
    return traced[job.warm_up :]
