"""K/V pass between the nodes in rounds of a bounded size."""

import itertools
import random
from unittest import mock

import mock_gpu
import pytest
import torch
from device_memory import LAYER, Peak, full_attention, peak_bytes
from support.core.random_layers import dense, random_layers
from support.parity import assert_close
from torch import nn

from seqsync.torch import Context, Mask, Speeds
from seqsync.torch._core.attention.device import DeviceSite
from seqsync.torch._core.attention.head_exchange import new_indices
from seqsync.torch._kernels import blockwise
from seqsync.torch._plan import schedule, segments
from seqsync.torch._plan.indices import Ranges

CPU = torch.device("cpu")


@pytest.mark.parametrize("many", [128, pytest.param(512, marks=pytest.mark.prerelease)])
def test_the_memory_of_a_rank_does_not_grow_with_the_nodes(many):
    assert peak_bytes(many) == pytest.approx(peak_bytes(64), rel=0.02)


def test_the_measurement_sees_a_round_without_a_bound(monkeypatch):
    monkeypatch.setattr(schedule, "ROUND_NODES", 1000)
    few = peak_bytes(32)
    assert all(size > 2 * few[name] for name, size in peak_bytes(96).items())


def test_a_round_bounds_the_sender_and_sparse_traffic_takes_one():
    plan = full_attention(64)
    q0, _, k0, *_ = plan.tiles.t()

    def rounds(chosen):
        sparse = plan._replace(tiles=plan.tiles[chosen])
        return schedule.Schedule(sparse, LAYER, Speeds(), 0, False).rounds

    assert len(rounds((q0 - k0).abs() <= 4)) == 1
    shared_prompt = rounds(k0 < 32)  # the tokens of node 0
    assert [sum(each.send) for each in shared_prompt] == [64, 64, 64, 32]


def pairs_of(calls, queries, keys):
    """How often the kernels show each key to each query."""
    seen = torch.zeros(queries, keys, dtype=torch.int64)
    for call in calls:
        rows = torch.arange(queries) if call.rows is None else new_indices(call.rows, CPU)
        columns = torch.arange(keys) if call.keys is None else new_indices(call.keys, CPU)
        assert len(rows.unique()) == len(rows)
        rows = rows.split(call.q_starts.diff().tolist())
        columns = columns.split(call.k_starts.diff().tolist())
        for q, k in zip(rows, columns, strict=True):
            mask = seen.new_ones(len(q), len(k))
            if call.causal:
                mask = mask.tril(len(k) - len(q))
            if call.window:
                mask = mask.triu(len(k) - len(q) - call.window + 1)
            assert mask.any(1).all()
            seen[q[:, None], k] += mask
    return seen


@pytest.mark.oldest
def test_any_part_of_a_window_takes_few_segments():
    draw = random.Random(0)
    chunks = [(first, first + 60) for first in range(0, 360, 60)]
    for _ in range(100):
        left = draw.randint(0, 300)
        right = draw.choice([0, draw.randint(1, 300)])
        q_chunks = sorted(draw.sample(chunks, 2))
        k_chunks = draw.sample(chunks, 3)
        tiles = torch.tensor([[*q, *k, -left, right] for q in q_chunks for k in k_chunks])
        queries = torch.cat([torch.arange(*each) for each in q_chunks])
        keys = torch.cat([torch.arange(*each) for each in k_chunks])
        ranges = (Ranges(x, torch.ones_like(x)) for x in (queries, keys))
        calls = segments.calls(tiles, *ranges, torch.tensor([[360, left, right]]))
        distance = keys - queries[:, None]
        expected = (-left <= distance) & (distance <= right)
        assert torch.equal(pairs_of(calls, len(queries), len(keys)), expected.long())
        # Two chunks of queries, two sides, and a change where either edge enters another chunk
        assert sum(len(call.q_starts) - 1 for call in calls) <= 2 * 2 * 3


def test_a_band_outside_a_window_keeps_its_left_edge():
    tokens = Ranges.up_to(20)
    distance = torch.arange(20) - torch.arange(20)[:, None]
    for low, high in ((0, 0), (-3, 0), (0, segments.FAR)):  # the first is `Mask.frames(1)`
        calls = segments.calls(torch.tensor([[0, 20, 0, 20, low, high]]), tokens, tokens, None)
        expected = (low <= distance) & (distance <= high)
        assert torch.equal(pairs_of(calls, 20, 20), expected.long())


def test_planning_touches_no_token():
    """A plan of 2^28 tokens makes no larger tensor than one of 2^10."""

    def largest_tensor(tokens):
        plan = full_attention(16, tokens // 16)
        causal = plan.tiles.clone()
        causal[:, 5] = 0
        plan = plan._replace(tiles=causal[causal[:, 2] <= causal[:, 0]])
        with Peak() as peak:
            found = schedule.Schedule(plan, LAYER, Speeds(), 15, False)
            (own,) = found.own
        assert own.causal and own.q_longest == own.k_longest == sum(found.counts)
        return peak.bytes

    assert largest_tensor(1 << 28) <= largest_tensor(1 << 10)


def both_passes(context, lengths, mask, inputs, placement="zigzag", **options):
    """Returns the output and the gradients. `inputs` are Q, K, V and the output's gradient."""
    *leaves, grad = (x.detach().requires_grad_() for x in inputs)
    with context.step(lengths, mask, placement=placement) as step:
        out = step.gather(step.attention(*map(step.shard, leaves), **options))
    return [out, *torch.autograd.grad(out, leaves, grad)]


def layers(device="cpu", dtype=torch.float32, tolerance=1e-5):
    """Returns the number of rounds of each case."""
    context = Context(nn.Module(), transport="device", split="keys")
    rounds = []
    for lengths, mask, left, right, placement in (
        ([96], Mask.full(), 96, 96, "contiguous"),
        ([97], Mask.causal(), 97, 0, "zigzag"),
        ([97], Mask.causal(), 97, 0, "contiguous"),
        ([5, 120, 1, 9], Mask.causal(), 120, 0, "zigzag"),
        ([96], Mask.window(70), 70, 0, "zigzag"),
        ([96], Mask.window(60, 45), 60, 45, "contiguous"),
        ([4], Mask.full(), 4, 4, "contiguous"),  # a rank without tokens
    ):
        seen = torch.block_diag(*(torch.ones(n, n).triu(-left).tril(right) for n in lengths))
        inputs = [torch.randn(sum(lengths), heads, 8).to(dtype) for heads in (6, 2, 2, 6)]
        *exact, grad = (x.double().requires_grad_() for x in inputs)
        out = dense(seen.bool(), *exact, None)
        expected = [out, *torch.autograd.grad(out, exact, grad)]
        with mock.patch.object(DeviceSite, "run", autospec=True, side_effect=DeviceSite.run) as run:
            actual = both_passes(context, lengths, mask, [x.to(device) for x in inputs], placement)
        for x, y in zip(actual, expected, strict=True):
            assert_close(x.cpu().double(), y, tolerance)
        rounds.append(len(run.call_args.args[0].schedule.rounds))
    return rounds


@pytest.mark.prerelease
@pytest.mark.oldest
def test_layers_in_several_rounds_have_the_numbers_of_one_process(ranks):
    for rounds in ranks(layers, nodes=5, workers=5):
        assert min(rounds) > 1, rounds


def smallest_rounds(*arguments):
    with mock.patch.object(schedule, "ROUND_NODES", 0):  # one source in each
        random_layers(*arguments)


@pytest.mark.prerelease
def test_random_layers_in_rounds_between_head_groups(ranks):
    ranks(smallest_rounds, 28, nodes=3, workers=6)


def overlap():
    events = []
    numbers = itertools.count()
    start = DeviceSite.start_round

    def noted(name, function):
        def call(*arguments):
            events.append(name)
            return function(*arguments)

        return call

    def noted_start(*arguments):
        number = next(numbers)
        events.append(f"start{number}")
        return noted(f"wait{number}", start(*arguments))

    def noted_kernel(*arguments, kernel=blockwise.dense_kernels):
        result = noted("forward", kernel)(*arguments)
        return result._replace(backward=noted("backward", result.backward))

    context = Context(nn.Module(), transport="device", split="keys")
    inputs = torch.randn(4, 64, 2, 8)
    with (
        mock.patch.object(DeviceSite, "start_round", noted_start),
        mock.patch.object(blockwise, "dense_kernels", noted_kernel),
    ):
        first = both_passes(context, [64], Mask.full(), inputs)
    assert " ".join(events) == (
        "start0 forward wait0 start1 forward wait1 forward "
        "start2 backward wait2 start3 backward start4 wait3 backward wait4 start5 wait5"
    )
    *leaves, grad = (x.clone().requires_grad_() for x in inputs)
    out = dense(torch.ones(64, 64, dtype=torch.bool), *leaves, None)
    for x, y in zip(first, [out, *torch.autograd.grad(out, leaves, grad)], strict=True):
        assert_close(x, y)
    assert all(map(torch.equal, first, both_passes(context, [64], Mask.full(), inputs)))


def test_transfers_overlap_the_kernels_and_results_repeat(ranks):
    ranks(overlap, nodes=4, workers=4)


def dropout():
    inputs = torch.randn(4, 64, 2, 8)

    def run(transport):
        torch.manual_seed(1)
        context = Context(nn.Module(), transport=transport, split="keys")
        return both_passes(context, [64], Mask.causal(), inputs, dropout=0.3)

    with pytest.warns(match="attention dropout"):
        actual = run("device")
    for x, y in zip(actual, run("daemon"), strict=True):
        assert_close(x, y)


@pytest.mark.prerelease
def test_dropout_is_staged_instead(ranks):
    ranks(dropout, nodes=4, workers=4)


def on_gpus():
    assert min(layers("cuda")) > 1
    assert min(layers("cuda", torch.bfloat16, 3e-2)) > 1
    smallest_rounds(8, "cuda", torch.bfloat16, 3e-2)
    context = Context(nn.Module(), split="keys")
    for _ in range(2):  # the first step connects
        with context.step(100, Mask.causal(), placement="zigzag") as step:
            x = torch.randn(len(step.indices), 2, 8, device="cuda", requires_grad=True)
            with mock_gpu.counting() as seen:
                step.sum(step.attention(x, x, x)).backward()
    assert seen["syncs"] == 0


@pytest.mark.slow
@pytest.mark.prerelease
def test_rounds_on_gpus_have_no_race_and_no_host_wait(gpus):
    gpus(on_gpus, nodes=5, workers=5)
