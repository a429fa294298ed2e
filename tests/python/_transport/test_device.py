"""The device transport over Gloo, on real processes. test_gpu.py runs these cases on CUDA too."""

import contextlib
import os
import signal
import warnings
from unittest import mock

import pytest
import torch
from support.core.group_batches import backward
from support.core.random_layers import (
    buckets_in_one_order,
    random_layers,
)
from support.groups import gloo
from support.models.diffusion import attention_of_pytorch_2_4 as attention_of_pytorch_2_4
from support.models.diffusion import flux, wan
from support.parity import assert_close, assert_same_gradients, pair
from support.tiny_models import text, tiny
from torch import nn
from torch.nn import functional as F

import seqsync.torch
from seqsync.torch import Context, Mask, Speeds, rank
from seqsync.torch._plan import segments
from seqsync.torch._plan.indices import Ranges
from seqsync.torch._transport.communicator import Communicator
from seqsync.torch._transport.host import HostTransport


@pytest.mark.oldest
@pytest.mark.parametrize(
    "nodes, workers",
    [
        (1, 1),
        (1, 2),
        (1, 3),
        pytest.param(2, 4, marks=pytest.mark.prerelease),
        pytest.param(1, 4, marks=pytest.mark.prerelease),
        pytest.param(2, 5, marks=pytest.mark.prerelease),
    ],
)
def test_random_layers_have_the_numbers_of_one_process(ranks, nodes, workers):
    print(max(ranks(random_layers, 28, nodes=nodes, workers=workers)))


def test_a_call_has_a_bounded_number_of_segments_and_of_copies_of_keys(monkeypatch):
    def calls(*rectangles, pads=False):
        tiles = [[*each, -segments.FAR, segments.FAR] for each in rectangles]
        rows = Ranges.up_to(100)
        return segments.calls(torch.tensor(tiles), rows, rows, None, pads)

    blocks = calls(*((i, i + 5, 0, i + 5) for i in range(0, 100, 5)))
    assert 1 < len(blocks) <= 6 and all(call.k_starts[-1] <= 300 for call in blocks)
    documents = [(i, i + 2, i, i + 2) for i in range(0, 100, 2)]
    assert [(call.rows, call.keys) for call in calls(*documents)] == [(None, None)]
    uneven = calls((0, 60, 0, 60), *documents[30:], pads=True)
    assert [(len(call.q_starts) - 1, call.q_longest) for call in uneven] == [(20, 2), (1, 60)]
    monkeypatch.setattr(segments, "SEGMENTS_MAX", 20)
    assert [len(call.q_starts) - 1 for call in calls(*documents)] == [20, 20, 10]


@contextlib.contextmanager
def without_staging():
    """Neither K/V nor buckets may enter the daemon's memory."""
    with mock.patch.multiple(HostTransport, publish=None, send_bucket=None):
        yield


def models(folder):
    gloo(folder)
    for transport in ("device", torch.distributed.group.WORLD):
        model, reference = pair(tiny(), transport=transport)
        model.gradient_checkpointing_enable()
        with without_staging():
            for batch in (text(1, 70), text(3, 41, left=(5,), right=(0, 9)), text(1, 70)):
                for m in (model, reference):
                    m(**batch).loss.backward()
                assert_same_gradients(model, reference)
        model._seqsync.context.close()
    for build in (wan, flux):
        model, inputs = build()
        model, reference = pair(model, transport="device")
        for samples in (1, 2, 3):
            batch = inputs(samples, 4, 5)
            with without_staging():
                for m in (model, reference):
                    m(**batch).sample.square().mean().backward()
            assert_same_gradients(model, reference)


@pytest.mark.prerelease
@pytest.mark.oldest
@pytest.mark.parametrize("nodes, workers", [(1, 3), (2, 4)])
def test_models(ranks, tmp_path, nodes, workers):
    ranks(models, tmp_path, nodes=nodes, workers=workers)


class Cross(nn.Module):
    def __init__(self):
        super().__init__()
        self.q = nn.Linear(8, 8)

    def forward(self, x, context):
        x = self.q(x)[:, None]
        x = F.scaled_dot_product_attention(x, x, x).float()
        return F.scaled_dot_product_attention(x, context, context)


def rank_without_tokens():
    model, reference = pair(Cross(), transport="device", placement="whole")
    inputs = torch.randn(2, 40, 8), torch.randn(2, 1, 5, 8)
    with torch.autocast("cpu", torch.bfloat16):
        assert_close(model(*inputs), reference(*inputs), 2e-2)


@pytest.mark.prerelease
def test_a_rank_without_tokens_has_the_dtype_of_autocast(ranks):
    ranks(rank_without_tokens, workers=3)


@pytest.mark.prerelease
def test_buckets_leave_in_one_order_and_overlap(ranks):
    ranks(buckets_in_one_order, workers=3)


def groups():
    with (
        mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 10000),
        without_staging(),
    ):
        for cp_size in (1, 2):
            model, reference = pair(tiny(), cp_size=cp_size, transport="device")
            for seed in range(3):
                with model.no_sync():
                    backward(model, reference, seed + 5)
                backward(model, reference, seed)
                assert_same_gradients(model, reference)
                (
                    model.model.norm.requires_grad_(seed != 0),
                    reference.model.norm.requires_grad_(seed != 0),
                )
                model.zero_grad(), reference.zero_grad()


@pytest.mark.prerelease
def test_groups(ranks):
    ranks(groups, nodes=2, workers=4)


def placed():
    """The nodes that have tokens of each sequence."""

    def nodes_of(lengths, mask=None, **speeds):
        context = Context(nn.Linear(64, 64), transport="device", speeds=Speeds(**speeds))
        with context.step(4, mask) as step:  # so that the plan knows the layer
            step.attention(*[torch.zeros(len(step.indices), 8, 64)] * 3)
        with context.step(lengths, mask) as step:
            nodes = step.gather(torch.full((len(step.indices),), rank() // 2)).split(lengths)
        context.close()
        return [each.unique().tolist() for each in nodes]

    for mask in (Mask.full(), Mask.causal()):
        assert sorted(nodes_of([30000, 31500], mask)) == [[0], [1]]
    assert nodes_of([90000, 10000])[0] == [0, 1]
    assert sorted(nodes_of([90000, 10000], bandwidth=1e6)) == [[0], [1]]

    model, inputs = wan()
    model = seqsync.torch.parallelize(model, transport="device")
    tokens = []
    model.blocks[-1].ffn.register_forward_hook(lambda *x: tokens.append(x[2].placement.ranks))
    for _ in range(2):
        model(**inputs(2, 5, 5)).sample.sum().backward()
    assert [(each // 2).unique(dim=1).flatten().tolist() for each in tokens] == [[0, 1], [0, 1]]

    model, inputs = flux()
    moved = []
    for layers in (1, 3):  # which join the tokens of text and image, and part them again
        own = type(model).from_config(model.config, num_single_layers=layers)
        own = seqsync.torch.parallelize(own, transport="device")
        own(**inputs(2, 5, 5)).sample.sum().backward()
        moved.append(seqsync.torch.explain(own).bytes_moved)
    assert moved[0] == moved[1]


@pytest.mark.prerelease
def test_the_plan_keeps_a_sample_on_one_node_where_it_fits(ranks):
    ranks(placed, nodes=2, workers=4)


def shares(frozen):
    """Tokens of each rank, where attention alone would put the long sequence on most of them."""
    model = nn.Linear(1024, 1024).requires_grad_(not frozen)
    context = Context(model)
    for _ in range(2):
        with context.step([200] + [10] * 40) as step:
            step.attention(*[torch.zeros(len(step.indices), 1, 8)] * 3)
    return len(step.indices)


@pytest.mark.prerelease
def test_parameters_without_buckets_count_as_work(ranks):
    """As those of FSDP do."""
    assert ranks(shares, True) == ranks(shares, False) == pytest.approx([300, 300], abs=3)


def options():
    with pytest.raises(seqsync.Error, match="transport is 'nccl'; it must be one of auto, device"):
        Context(nn.Module(), transport="nccl")
    with pytest.raises(seqsync.Error, match="flops is 0, but must be"):
        Speeds(flops=0)
    q, results = torch.randn(30, 2, 8), []
    for transport in ("daemon", "device", "device"):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with Context(nn.Module(), transport=transport).step(30) as step:
                results.append(step.gather(step.attention(*[step.shard(q)] * 3, softcap=1.0)))
        assert ["with soft-capping" in str(x.message) for x in caught] == [True] * (
            len(results) == 2
        )
        assert_close(results[-1], results[0])

    context = Context(nn.Module(), transport="device")
    with context.step(30) as step:
        x = step.shard(q.requires_grad_())
        loss = step.sum(step.attention(x, x, x))
    (first,) = torch.autograd.grad(loss, q, create_graph=True)
    with pytest.raises(seqsync.Error, match="no second derivative"):
        with context.step(30) as step:
            step.sum(first).backward()
    for wrong in (
        torch.zeros(15, 2 + rank()),
        torch.zeros(15, dtype=[torch.half, torch.float][rank()]),
    ):
        with pytest.raises(seqsync.Error, match="made different calls"), context.step(30) as step:
            step.gather(wrong)


@pytest.mark.prerelease
def test_options_without_a_fused_kernel_are_staged_and_mistakes_are_errors(ranks):
    ranks(options)


def stopped(pids, failed):
    context = Context(nn.Module(), transport="device")
    with context.step(30) as step:
        step.gather(torch.zeros(len(step.indices)))
    pids[rank()], start = os.getpid(), Communicator.start
    if rank() == 1:  # it has agreed to the collective, so the others wait in Gloo
        Communicator.start = lambda *x: (os.kill(os.getpid(), signal.SIGSTOP), start(*x))[1]
    with pytest.raises(seqsync.Error) as caught, context.step(30) as step:
        step.gather(torch.zeros(len(step.indices)))
    if rank() != 1:  # or the woken rank could complete the collective of the slower one
        failed.wait(60)
    os.kill(pids[1], signal.SIGCONT)
    return str(caught.value)


@pytest.mark.prerelease
def test_a_rank_that_stops_in_a_collective_is_named(ranks):
    processes = torch.multiprocessing.get_context("fork")
    shared = processes.Array("i", 3), processes.Barrier(2)
    results = ranks(stopped, *shared, workers=3, env={"SEQSYNC_STEP_TIMEOUT": "4s"})
    for error in results[::2]:
        assert "rank 1" in error and "TIMEOUT" in error, error


def test_a_script_may_replace_bfloat16_by_a_wider_type(ranks):
    def main():
        context = Context(torch.nn.Module(), transport="device")
        transport = context.runtime.group.transport
        with mock.patch.object(torch, "bfloat16", torch.float64):
            return transport.gather_integers([transport.rank + 1, 7, 9])

    assert ranks(main) == [[[1, 2], [7, 7], [9, 9]]] * 2
