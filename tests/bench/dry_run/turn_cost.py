"""The cost of a turn at real depth, beside a plain call and Ulysses, if every sample is split.

The three sides run on 2 mock GPUs each, and take their steps alternately. Their traces are then
priced as if they came from 8 GPUs. README.md has the method.
"""

import collections
import contextlib
import dataclasses
import functools
import gc
import os
import statistics
from collections.abc import Callable, Iterator
from typing import NamedTuple

import mock_gpu
import torch
from result_rows import Target, TimeTarget, exact_row
from support.split.variable import set_variable

from dry_run import full_depth, host, operations, python_calls, ranks, steady, timeline, workloads
from dry_run.operations import Operation
from dry_run.ranks import Job
from dry_run.workloads import GROUP, K

RANKS = 2
WARM_UP_STEPS = 2
TIMED_STEPS = 3
SIDES = "plain", "Ulysses", "seqsync"


class Case(NamedTuple):
    title: str
    model: workloads.Documents | workloads.Clips
    tokens: int  # of each rank's sample
    group: int  # the ranks that split a sample
    over_ulysses: dict[str, TimeTarget]  # by host
    calls: Target | None = None  # of a turn, over those of a plain call
    waits: Target = Target(None, reached=4.5)  # for results that the GPU has long computed
    has_fsdp: bool = True  # or else a LoRA under DDP
    has_checkpoints: bool = True


CASES = {
    "cost-pairs": Case(
        "Llama 8B, FSDP2, no checkpoints, 10k over 2",
        workloads.Documents(),
        10 * K,
        2,
        {"slow": TimeTarget(1.10)},
        Target(2.3, reached=3.19),
        has_checkpoints=False,
    ),
    "cost-fsdp": Case(
        "Llama 8B, FSDP2, 32k over 8",
        workloads.Documents(),
        32 * K,
        8,
        {"slow": TimeTarget(1.05)},
        Target(2.3, reached=2.97),
    ),
    "cost-lora": Case(
        "Llama 8B, LoRA, DDP, 32k over 8",
        workloads.Documents(),
        32 * K,
        8,
        {"fast": TimeTarget(1.10)},
        Target(3, reached=4.31),
        has_fsdp=False,
    ),
    "cost-wan": Case("Wan 1.3B, FSDP2, 32k over 4", workloads.SMALL_WAN, 32 * K, 4, {}),
}


class Recording(NamedTuple):
    """Holds what a rank has done after its warm-up."""

    steps: list[list[Operation]]
    early_work: int
    python_calls: int  # of one step


def _step(job: Job, model: torch.nn.Module, loss: Callable[[], torch.Tensor]) -> None:
    """Ulysses needs a micro-batch for each rank's sample. FSDP2 repeats its transfers in each."""
    if job.ulysses_ranks:
        with contextlib.nullcontext() if job.has_fsdp else model.no_sync():
            loss().backward()
    loss().backward()


def _train(case: Case, side: str, job: Job, alone: ranks.Alone) -> Recording:
    """A split side has samples that give a rank as many tokens as in the whole group."""
    os.environ.update(mock_gpu.settings(longest_index=workloads.LONGEST_INDEX))
    tokens = case.tokens if side == "plain" else case.tokens // case.group * RANKS
    if side == "Ulysses":
        job = dataclasses.replace(job, ulysses_ranks=RANKS)
    if side == "seqsync":
        os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"  # These shorter samples would fit.
        set_variable(RANKS)

    with steady.watching() as early:
        model, _, script = full_depth.build(job, case.has_checkpoints, has_marks=False)
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0)

        @contextlib.contextmanager
        def next_step() -> Iterator[Callable[[], None]]:
            with alone():
                gc.collect()
                gc.freeze()  # or searching the earlier traces would count as the host's time
                loss = script(model, tokens)
                torch.cuda.synchronize()
                yield functools.partial(_step, job, model, loss)
                torch.cuda.synchronize()
                optimizer.step()
                optimizer.zero_grad()

        for _ in range(WARM_UP_STEPS):
            with next_step() as step:
                step()
        early.skip_early_steps()
        early.take_count()
        steps = []
        for _ in range(TIMED_STEPS):
            with next_step() as step:
                with mock_gpu.tracing() as trace:
                    step()
                steps.append(operations.without_plans(operations.of_trace(trace.launches)))
        with next_step() as step:
            calls = python_calls.count(step)
        return Recording(steps, early.take_count(), calls)


def _quietest(recordings: list[Recording]) -> list[list[Operation]]:
    """Returns a step of each rank, with the least time that was seen before each launch."""
    by_kinds = collections.defaultdict(list)
    for by_rank in zip(*(each.steps for each in recordings), strict=True):
        by_kinds[tuple(x.cost.kind for step in by_rank for x in step)].append(by_rank)
    if len(by_kinds) > 1:
        print(f"The {TIMED_STEPS} timed steps differ in their launches, so fewer are compared.")
    alike = max(by_kinds.values(), key=len)
    return [
        [
            repeats[0]._replace(host_seconds=min(x.host_seconds for x in repeats))
            for repeats in zip(*steps, strict=True)
        ]
        for steps in zip(*alike, strict=True)
    ]


def _on_all_gpus(step: list[Operation], group: int) -> list[Operation]:
    """Prices a step of 2 ranks as if 8 shared the weights, and `group` of them each sample."""
    most_flops = max(x.attention.flops for x in step if x.attention)

    def factor(operation: Operation) -> float:
        # Attention to a prompt is far smaller than the sample's, and does not grow with the group.
        if operation.attention and operation.attention.flops > most_flops / 2:
            return max(group / RANKS, 1)
        if operation.transfer:
            members = group if operation.cost.kind == "all-to-all" else GROUP
            return (1 - 1 / members) / (1 - 1 / RANKS)  # the shares that go to other ranks
        return 1

    return [
        x._replace(cost=x.cost._replace(seconds=x.cost.seconds * factor(x)))
        for x in operations.with_kernel(step, "cudnn")
    ]


def step_seconds(by_rank: list[list[Operation]], group: int, host_factor: float) -> float:
    """Estimates a step with a turn for each rank of the `group`, which is 1 for the plain run."""
    replayed = timeline.replay([_on_all_gpus(step, group) for step in by_rank], host_factor)
    first = replayed[0]
    starts = [x[0] for each, x in zip(first.operations, first.spans, strict=True) if each.attention]
    further_turn = starts[-1] - starts[len(starts) // 2 - 1]  # between both turns' last attention
    return max(x.seconds for x in replayed) + max(group - RANKS, 0) * further_turn


def _details(
    recordings: list[Recording], by_rank: list[list[Operation]], group: int, factors: host.Factors
) -> dict[str, float]:
    def of_turn(figure: Callable[[Operation], float]) -> float:
        return statistics.mean(sum(map(figure, step)) for step in by_rank) / turns

    turns = min(group, RANKS)
    return {
        "CPU time, ms": 1e3 * of_turn(lambda x: x.host_seconds),
        "Python calls": statistics.mean(x.python_calls for x in recordings) / turns,
        "launches": of_turn(lambda x: x.stream is not None),
        "calls of attention": of_turn(lambda x: x.attention is not None),
        "waits of the host": of_turn(lambda x: x.cost.kind == "wait"),
        **{
            f"step, {name} host, s": step_seconds(by_rank, group, factor)
            for name, factor in (factors | {"no": 0}).items()
        },
    }


def _print_table(title: str, details: dict[str, dict[str, float]]) -> None:
    print(f"\n{title}\n{'  of a call or a turn, and of a step':40}", *(f"{x:>11}" for x in SIDES))
    for label in details["plain"]:
        digits = 2 if label.endswith(", s") else 0
        print(f"  {label:38}", *(f"{details[side][label]:11,.{digits}f}" for side in SIDES))


def _rows(name: str, case: Case, details: dict[str, dict[str, float]]) -> Iterator[dict]:
    def ratio(title: str, label: str, side: str, peer: str, target: object = None) -> dict:
        value = details[side][label] / details[peer][label]
        return exact_row(f"{name}: {title}", value, "ratio", target)

    # Otherwise a sample has run whole, or a pass has been repeated, and the estimate is wrong.
    calls = [details[side]["calls of attention"] for side in SIDES]
    yield exact_row(f"{name}: calls of attention that a side lacks", max(calls) - min(calls), "", 0)
    waits = details["seqsync"]["waits of the host"]
    yield exact_row(f"{name}: waits of the host in a turn", waits, "", case.waits)
    for side, whose in ("Ulysses", "Ulysses'"), ("seqsync", "a turn's"):
        target = case.calls if side == "seqsync" else None
        yield ratio(f"{whose} Python calls over plain", "Python calls", side, "plain", target)
        yield ratio(f"{whose} CPU time over plain", "CPU time, ms", side, "plain")
    for speed in "fast", "slow":
        label = f"step, {speed} host, s"
        yield exact_row(f"{name}: {speed} host, plain step", details["plain"][label], "s")
        yield ratio(f"{speed} host, Ulysses' step over plain", label, "Ulysses", "plain")
        yield ratio(f"{speed} host, step over plain", label, "seqsync", "plain")
        target = case.over_ulysses.get(speed)
        yield ratio(f"{speed} host, step over Ulysses'", label, "seqsync", "Ulysses", target)


def run(name: str, case: Case, **options: object) -> Iterator[dict]:
    """Yields the rows of a case. `options` are for `ranks.run_alternately`."""
    job = Job(case.model, [], RANKS, has_fsdp=case.has_fsdp, depth=case.model.layers)
    trains = {side: functools.partial(_train, case, side) for side in SIDES}
    recordings = ranks.run_alternately(job, trains, **options)
    steps = {side: _quietest(each) for side, each in recordings.items()}
    factors = host.factors(steps["plain"])
    details = {
        side: _details(recordings[side], steps[side], 1 if side == "plain" else case.group, factors)
        for side in SIDES
    }
    _print_table(case.title, details)
    yield steady.row(name, sum(x.early_work for x in recordings["seqsync"]))
    yield from _rows(name, case, details)
