"""Runs a recipe under SEQSYNC_SPLIT=auto, with drawn lengths and in tight memory."""

import collections
import sys

import pytest
from result_rows import Target, exact_row, print_rows

from whole_jobs import jobs
from whole_jobs.calls import CallObserver
from whole_jobs.catalogue import RECIPES
from whole_jobs.report import GIB
from whole_jobs.scaling import USABLE_BYTES

GAPS = 1 / 3  # of the longest call's memory, that a GPU has in addition for the allocator
PREDICTION_GOAL = 1.3
PREDICTIONS_REACHED = {"fsdp2": 2.05, "wan": 2.09}  # with the default options
LENGTH_GOAL = 0.95
WHOLE = "whole calls"


def rows(name, options, logs):
    recipe = RECIPES[name]
    size = options.length or recipe.length, options.layers or recipe.depths[0]
    draws = f"--steps={options.steps}", f"--seed={options.seed}"
    for gpus in options.gpus:
        found = _rows_of_job(jobs.Job(name, gpus, True, *size), draws, logs)
        yield from print_rows([x | {"name": f"{name} on {gpus}: {x['name']}"} for x in found])


def _rows_of_job(longest, draws, logs):
    """The job `longest` runs under SEQSYNC_SPLIT=N, and shows how much memory that needs."""
    fixed = jobs.observe(longest, CallObserver, logs)
    memory = max(x.peak + x.nccl for x in fixed) + GAPS * _last_call(fixed).real
    yield exact_row("memory of a GPU", memory / GIB, "GiB")
    tight = longest._replace(memory_mib=int(memory) >> 20)
    drawn = tight._replace(arguments=draws)
    plain = _unless_out_of_memory(drawn._replace(is_split=False), logs)
    yield exact_row("plain runs that fit", int(bool(plain)), "runs", 0)
    auto = _unless_out_of_memory(drawn._replace(is_auto=True), logs)
    ends_early = not auto and bool(_unless_out_of_memory(drawn, logs))
    yield exact_row("runs that end only with auto", int(ends_early), "runs", 0)
    if not auto:
        return
    yield from route_rows(auto)
    yield from prediction_rows(auto, PREDICTIONS_REACHED.get(longest.name))
    at_longest = jobs.observe(tight._replace(is_auto=True), CallObserver, logs)
    ratio = _relative_length(at_longest, auto) / _relative_length(fixed, fixed)
    yield exact_row("longest sample over that of =N", ratio, "ratio", LENGTH_GOAL, True)


def _unless_out_of_memory(job, logs):
    try:
        return jobs.observe(job, CallObserver, logs)
    except pytest.fail.Exception as failure:
        if "OutOfMemoryError" not in str(failure):
            raise
        if job.is_split:
            print(f"{job}: {failure}", file=sys.stderr)
        return None


def _training_calls(records):
    """Returns the calls of all ranks, for each step."""
    return list(zip(*([x for x in each.calls if x.has_gradients] for each in records), strict=True))


def _last_call(records):
    return max(_training_calls(records)[-1], key=lambda x: x.real)


def _relative_length(at_longest, with_communicators):
    """Returns how often the last training call fits an H100, beside the communicators of a run."""
    call = _last_call(at_longest)
    return (USABLE_BYTES - call.before - max(x.nccl for x in with_communicators)) / call.real


def route_rows(records):
    counts = collections.Counter((x.has_gradients, x.ranks) for each in records for x in each.calls)
    for (has_gradients, ranks), count in sorted(counts.items(), reverse=True):
        kind = "training" if has_gradients else "without gradients"
        yield exact_row(
            f"{kind}, {f'on {ranks} ranks' if ranks > 1 else 'whole'}", count, "batches"
        )


def ratios(records):
    """Returns predicted over real memory by the kind of call.

    A whole call beside turns shares their peak, so such a step is judged by its largest call.
    """
    found = collections.defaultdict(list)
    for call in (x for each in records for x in each.calls):
        if call.predicted and not call.is_beside_turns:
            kind = WHOLE if call.has_gradients else "without gradients"
            found[kind].append(call.predicted[1] / call.real)
    for calls in _training_calls(records):
        ranks = max(x.ranks for x in calls)
        if ranks > 1 and all(x.predicted for x in calls):
            predicted = max(x.predicted[x.ranks] for x in calls)
            found[f"turns on {ranks}"].append(predicted / max(x.real for x in calls))
    return found


def prediction_rows(records, reached=None):
    for kind, values in ratios(records).items():
        name = f"predicted over real, {kind}"
        is_judged = kind == WHOLE
        yield exact_row(f"{name}, least", min(values), "ratio", 1 if is_judged else None, True)
        goal = Target(PREDICTION_GOAL, reached) if is_judged else None
        yield exact_row(f"{name}, most", max(values), "ratio", goal)
