"""tests/bench/dry-run and its counts of memory, at sizes that can be calculated by hand.

The tests import the benchmarks late, since those need a newer PyTorch than the oldest supported.
"""

import contextlib
import dataclasses
import functools

import mock_gpu
import pytest
import torch
from mock_gpu import build
from suite import gpu_ranks
from suite.server import Server

pytestmark = pytest.mark.slow

MIB = 1 << 20


def small_job(documents=1):
    from dry_run.models import Llama
    from dry_run.ranks import Job

    model = Llama(layers=6, heads=4, kv_heads=2, mlp_width=768, vocabulary=1024)
    return Job(model, [[[15360] * documents], [[16384] * documents]], ranks=2, warm_up=1)


@pytest.mark.prerelease
def test_the_dry_run_counts_attention_its_plans_and_its_exchanges(gpus):
    from dry_run import costs, ranks, report

    job = small_job(documents=2)
    rows = report.run("llama", "small", job, functools.partial(ranks.run, gpus=gpus))
    rows = {row["name"]: row["value"] for row in rows}

    layers = job.model.layers
    flops = 2 * 4 * 128 * 16384**2 / 2 * job.model.heads / 2 * layers / costs.MASKED
    forward, backward = costs.ATTENTION["cudnn"]
    attention = 2 * flops / forward + 2.5 * flops / backward
    assert rows["llama, Ulysses: attention"] == pytest.approx(attention, rel=0.02)
    # One for each pass, and one for the checkpoint, which runs in autograd's thread.
    assert rows["llama, Ulysses: new plans of cuDNN"] == 3
    assert rows["llama, Ulysses: estimated step"] > 3 * costs.PLAN_SECONDS
    assert rows["llama, Ulysses: all-to-alls"] == 6 * layers
    for side in ("seqsync", "Ulysses"):
        parts = (rows[f"llama, {side}: {x}"] for x in ("attention", "products", "other kernels"))
        assert attention < sum(parts) < rows[f"llama, {side}: the same without cuDNN's plans"]


@pytest.mark.prerelease
def test_with_more_gpus_than_heads_ulysses_forms_replicas(gpus):
    from dry_run import ranks, report

    job = small_job()
    job = dataclasses.replace(job, model=dataclasses.replace(job.model, heads=2), ranks=4)
    rows = report.run("llama", "small", job, functools.partial(ranks.run, gpus=gpus))
    rows = {row["name"]: row["value"] for row in rows}
    assert rows["llama, Ulysses: batches in a step"] == 2
    own, theirs = (rows[f"llama, {side}: estimated step"] for side in ("seqsync", "Ulysses"))
    assert rows["llama: estimated step over Ulysses'"] == pytest.approx(own / (theirs / 2))


@pytest.mark.prerelease
def test_repeated_layers_give_the_figures_of_all_layers(gpus):
    from dry_run import operations, ranks
    from dry_run.figures import Figures

    def without_host(step):
        return [each._replace(host_seconds=0) for each in operations.without_plans(step)]

    def figures(job):
        result = Figures(job, ranks.run(job, gpus))
        return {**result.totals(), "host": 0, "seconds": result.seconds(without_host)}

    job = small_job()
    whole = dataclasses.replace(job, depth=job.model.layers)
    repeated = figures(job)
    assert repeated == pytest.approx(figures(whole), rel=0.02)
    assert repeated["all-to-all"] == 6 * job.model.layers


def test_the_gpu_and_its_host_wait_for_each_other():
    from dry_run.costs import QUEUED_LAUNCHES, Cost
    from dry_run.operations import Operation, Transfer
    from dry_run.timeline import replay

    def seconds(*by_rank):
        return [rank.seconds for rank in replay(by_rank)]

    kernel = Operation(1, Cost("products", 10), stream=0)
    plan = Operation(0, Cost("plan", 4))
    wait = Operation(0, Cost("wait", 0), lags=((0, 0),))
    assert seconds([plan, kernel]) == [4 + 1 + 10]
    assert seconds([kernel, plan, kernel]) == [1 + 10 + 10]
    assert seconds([kernel, wait, plan, kernel]) == [1 + 10 + 4 + 1 + 10]

    short = [Operation(0, Cost("memory", 0), stream=0)] * (QUEUED_LAUNCHES + 1)
    assert seconds([kernel, *short, plan]) == [1 + 10 + 4]

    transfer = Operation(0, Cost("sum", 2), stream=0, transfer=Transfer("sum", ["first"], 1, 0))
    assert seconds([plan, transfer], [transfer, kernel]) == [4 + 2, 4 + 2 + 10]


def test_further_turns_are_priced_for_the_whole_group():
    from dry_run.costs import Attention, Cost
    from dry_run.operations import Operation, Transfer
    from dry_run.turn_cost import step_seconds

    def attention(flops):
        work = Attention(is_backward=False, flops=flops)
        return Operation(0, work.cost("cudnn"), stream=0, attention=work)

    def transfer(kind, number):
        return Operation(
            0, Cost(kind, 1), stream=0, transfer=Transfer(kind, [(kind, number)], 1, 0)
        )

    of_sample, of_prompt = attention(1e15), attention(1e14)
    step = []
    for turn in range(2):
        step += [transfer("all-gather", turn), transfer("all-to-all", turn), of_sample, of_prompt]
    # Instead of half of the bytes, 7/8 of the weights and 3/4 of the heads go to other ranks.
    turn_of_4 = 1.75 + 1.5 + 2 * of_sample.cost.seconds + of_prompt.cost.seconds
    assert step_seconds([step, step], group=4, host_factor=1) == pytest.approx(4 * turn_of_4)


def early_work_of_steps():
    from dry_run import ranks, steady

    import seqsync.torch

    job = small_job()
    with steady.watching() as early:
        model, _, _ = ranks.build(job)
        seqsync.torch.parallelize(model)
        counts = []
        for number in range(1, 6):
            if number == 3:
                early.skip_early_steps()
            job.model.script(model, job.batches[0])().backward()
            counts.append(early.take_count())
    return counts


@pytest.mark.prerelease
def test_early_work_is_counted_until_it_is_skipped(gpus):
    """Step 4 would count activations, and step 5 would check for an idle GPU."""
    counts, _ = gpus(early_work_of_steps, env=mock_gpu.settings(without_values=True))
    assert counts == [1, 1, 0, 0, 0]


def fragmented():
    """The small tensor stays in the segment of the first, which is too short for the last."""
    from lean_layers import allocations

    def tensor(mib):
        return torch.empty(mib * MIB, dtype=torch.uint8, device="cuda")

    earlier = tensor(12)
    with allocations.recording() as events:
        tensor(1000)
        _kept = tensor(100), tensor(1200)
        del earlier
    return events


def memory_of(events):
    from lean_layers import allocations

    least = [allocations.least_memory(events, each) / MIB for each in (False, True)]
    return allocations.at_peak(events), least, allocations.pinned_bytes([5 * MIB, 8 * MIB])


@pytest.mark.prerelease
def test_the_memory_is_that_which_the_allocators_reserve(gpus):
    (events,) = gpus(fragmented, workers=1, env=mock_gpu.settings(without_values=True))
    variables = build.environment() | {"CUDA_VISIBLE_DEVICES": "0"}
    with contextlib.closing(Server(gpu_ranks.prepare_to_fork, variables)) as server:
        sizes, least, pinned = server.call(memory_of, events)
    assert sizes == [1200 * MIB, 100 * MIB]
    assert least == pytest.approx([1000 + 1200, 100 + 1200], rel=0.03)
    assert pinned == 16 * MIB
