"""What crosses a link between nodes: plans that fit its speed, kept K/V, and wire formats."""

import contextlib
import ctypes
import io
import json
import re
import subprocess
from unittest import mock

import pytest
import torch
from conftest import DEADLINE_SECONDS, _rank_main, fork
from support.core.stacks import rows, stacks
from support.groups import gloo, seqctl
from support.models.diffusion import attention_of_pytorch_2_4 as attention_of_pytorch_2_4
from support.models.diffusion import wan
from support.parity import assert_same_gradients, error, gradient, pair
from support.processes import network
from support.tiny_models import compare, text, tiny
from torch import nn

import seqsync.torch
from seqsync.torch import Context, Mask, Speeds
from seqsync.torch._transport import hardware

CLONE_NEWNET = 0x40000000


def sent_bytes(context, step):
    """By all daemons during `step()`."""
    counts = []
    for each in (step, step, step):  # the first two learn the layers
        each()
        context.runtime.group.transport.barrier()
        own = int(re.search(r"^seqsync_sent_bytes_total (\d+)", seqctl("metrics"), re.M)[1])
        counts.append(sum(count for (count,) in context.runtime.group.numbers(own)))
    return counts[2] - counts[1]


def packed(*lengths):
    positions = torch.cat([torch.arange(length) for length in lengths])[None]
    return text(1, sum(lengths)) | {"position_ids": positions, "use_cache": False}


def holders(context):
    """The ranks of each sequence in the latest step."""
    step = context.runtime.latest_step
    ids = step.state.group.objects(set(step.sequence_ids.tolist()))
    return [
        [rank for rank, own in enumerate(ids) if i in own]
        for i in range(len(step.state.batch.lengths))
    ]


@pytest.mark.parametrize(
    "measured, assumed", [(0.02, 1), (24, 10), (30, 100), (94, 100), (930, 1000), (4000, 10000)]
)
def test_a_speed_in_megabits_is_rounded_to_that_of_its_kind_of_link(measured, assumed):
    assert hardware.coarsen(measured * 1e6 / 8) == assumed * 1e6 / 8


def cuts():
    found = {}
    for bandwidth in (1e5, 1e11):
        model, reference = pair(tiny(), speeds=Speeds(bandwidth=bandwidth))
        context = model._seqsync.context
        for lengths in [(420, 120, 60)] * 2 + [(590, 10), (600,)]:
            compare(model, reference, packed(*lengths), skips=False)
            found[bandwidth, lengths] = (
                len(holders(context)[0]),
                max(context.runtime.latest_step.state.layout.counts),
            )
        shown = json.loads(seqctl("shards", "--json", f"test.{context.runtime.jobs.name}.1"))
        assert shown["planned_link_bytes_per_second"] == bandwidth
        context.close()
    assert found[1e5, (420, 120, 60)] == (1, 420) and found[1e11, (420, 120, 60)][0] == 2
    for lengths in (590, 10), (600,):  # however slow the link, memory is shared
        assert found[1e5, lengths][0] == 2 and found[1e5, lengths][1] <= 1.5 * 300 + 1

    model, inputs = wan()
    model, reference = pair(model, speeds=Speeds(bandwidth=1e5))
    for samples in (1, 3, 2):
        batch = inputs(samples, 4, 5)
        for m in (model, reference):
            m(**batch).sample.square().mean().backward()
        assert_same_gradients(model, reference)
    assert sorted(holders(model._seqsync.context)) == [[0], [1]]


@pytest.mark.prerelease
@pytest.mark.oldest
def test_a_document_is_cut_only_where_that_pays(ranks):
    ranks(cuts, nodes=2)


def four_nodes():
    """With equal shares of these documents, the planner would choose Ulysses."""
    context = Context(nn.Linear(256, 1024), speeds=Speeds(bandwidth=1.25e6))
    lengths = [1100, 650, 650, 650]

    def step():
        with torch.no_grad(), context.step(lengths, Mask.causal()) as step:
            x = torch.ones(len(step.indices), 4, 64)
            step.attention(x, x, x)

    assert sent_bytes(context, step) < 100_000
    assert sorted(holders(context)) == [[0], [1], [2], [3]]


@pytest.mark.prerelease
def test_whole_documents_are_also_weighed_against_ulysses(ranks):
    ranks(four_nodes, nodes=4, workers=4)


def on_a_host(host):
    with open(f"/proc/{host[-1]}/ns/net") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET) == 0
    results = []
    with mock.patch.object(hardware, "_measure", wraps=hardware._measure) as measure:
        for speeds in (None, None, Speeds(bandwidth=1e7 / 8)):
            model, reference = pair(tiny(), speeds=speeds)
            batch = packed(420, 120, 60)
            compare(model, reference, batch, skips=False)
            model(**batch).loss.backward()
            with contextlib.redirect_stdout(io.StringIO()) as printed:
                seqsync.torch.explain(model)
            results.append((gradient(model), printed.getvalue().splitlines()[-1]))
            assert len(holders(model._seqsync.context)[0]) == 1
    with Context(nn.Module(), placement="measured").step(64) as step:
        assert step.state.jobs.planned_for is None
    assert measure.call_count == 1
    assert results[0][0].equal(results[1][0]) and results[0][0].equal(results[2][0])
    return [line for _, line in results]


@pytest.mark.prerelease
@pytest.mark.slow
def test_a_link_is_measured_once_and_gives_the_bits_of_the_set_speed(tmp_path_factory):
    shared = {"WORLD_SIZE": "2", "MASTER_ADDR": "10.77.0.1"}
    shared["TMPDIR"] = str(tmp_path_factory.mktemp("link"))
    with network(2) as (_, hosts), contextlib.ExitStack() as stack:
        pipes = []
        for rank, host in enumerate(hosts):
            shape = "tc qdisc add dev wire root tbf rate 10mbit burst 4kb latency 200ms"
            subprocess.run([*host, *shape.split()], check=True)
            environment = shared | {"RANK": str(rank)}
            pipes.append(fork(stack, _rank_main, environment, on_a_host, [host])[1])
        for pipe in pipes:
            assert pipe.poll(DEADLINE_SECONDS)
            lines = pipe.recv().unwrap()
            assert lines[0] == lines[1] and "10 Mbit/s between nodes (measured" in lines[0]
            assert "(from Speeds(bandwidth=1.25e+06))" in lines[2]


def regrouped():
    """A rank that joins later takes the speed of those that know it."""
    context = Context(nn.Module())
    group = context.runtime.group
    hardware._bandwidth = 125_000 * group.rank
    assert hardware.bandwidth(group, [0, 1]) == hardware._bandwidth == 125_000


@pytest.mark.prerelease
def test_a_known_speed_is_not_measured_again(ranks):
    ranks(regrouped, nodes=2)


def kv_bytes():
    batch, counts = rows(400), []
    for depth in (1, 2, 4):
        model, reference = stacks(depth, split="keys", placement="contiguous")
        for m in (model, reference):
            m(*batch).backward()
        assert_same_gradients(model, reference)
        model.requires_grad_(False)
        counts.append(sent_bytes(model.context, lambda m=model: m(*batch).backward()))
        model.context.close()
    # A layer sends K/V and returns as many bytes of dK/dV. All but the last two send K/V again.
    kept, others = counts[1] - counts[0], (counts[2] - counts[1]) / 2
    assert others / kept == pytest.approx(3 / 2, rel=0.02)


@pytest.mark.prerelease
def test_the_last_two_layers_keep_their_keys_for_the_backward_pass(ranks):
    ranks(kv_bytes, nodes=2)


def wire_formats():
    torch.manual_seed(0)
    x, counts = torch.randn(64, 256), {}
    # The bounds of gradient.h for two encodings. With int8, each also adds its last residual.
    for name, bound in ("f32", 1e-6), ("bf16", 2 * 2**-8), ("int8", 4 * 0.0165):
        torch.manual_seed(0)
        layers = [nn.Linear(256, 256), nn.Linear(256, 8).double()]
        layers[1].register_forward_pre_hook(lambda _, args: args[0].double())
        model, reference = pair(nn.Sequential(*layers), wire_format=name)
        context, seen = model._seqsync.context, []

        def step(model=model, seen=seen):
            model.zero_grad()
            model(x).square().mean().backward()
            seen.append(model[0].weight.grad.clone())

        counts[name] = sent_bytes(context, step)
        reference(x).square().mean().backward()
        errors = [error(each, reference[0].weight.grad) for each in seen]
        assert max(errors) <= bound and (name == "f32" or min(errors) > 1e-4), errors
        assert error(model[1].weight.grad, reference[1].weight.grad) <= 1e-6
        assert context.runtime.group.gather(seen[-1][None], [1, 1]).diff(dim=0).count_nonzero() == 0
        if name == "int8":  # error feedback: only the last step's error remains
            while len(seen) < 30:
                step()
            assert error(torch.stack(seen).mean(0), reference[0].weight.grad) <= bound / 20
            (1e4 * model(x).square().mean()).backward()
            step()
            assert error(seen[-1], reference[0].weight.grad) <= bound  # a spike leaves no trace
        assert Context.__getstate__(context)["wire_format"] == name
        context.close()
    assert counts["bf16"] < 0.55 * counts["f32"] and counts["int8"] < 0.32 * counts["f32"]


@pytest.mark.prerelease
def test_wire_formats_send_fewer_bytes_within_their_bounds(ranks):
    ranks(wire_formats, nodes=2)


def refusals(folder):
    with pytest.raises(seqsync.Error, match="wire_format is 'fp8'; it must be one of f32, bf16"):
        seqsync.torch.parallelize(tiny(), wire_format="fp8")
    gloo(folder)
    for cause, options, wrap in (
        ("DDP does", {}, nn.parallel.DistributedDataParallel),
        ("FSDP or the optimizer", {}, torch.distributed.fsdp.fully_shard),
        ("FSDP or the optimizer", {"average_gradients": False}, None),
        ("the device transport", {"transport": "device"}, None),
    ):
        model = seqsync.torch.parallelize(tiny(), wire_format="bf16", **options)
        with pytest.raises(seqsync.UnsupportedError, match=cause):
            (wrap(model) if wrap else model)(**text(1, 40)).loss.backward()


@pytest.mark.prerelease
def test_a_wire_format_that_would_have_no_effect_is_refused(ranks, tmp_path):
    ranks(refusals, tmp_path)


def buckets_in_flight():
    model = nn.Sequential(*(nn.Linear(512, 512) for _ in range(4)))
    context, sent = Context(model), []
    x = torch.randn(32, 512, requires_grad=True)
    with context.step(32, Mask.full()) as step:
        y = model[0](step.shard(x))
        y.register_hook(lambda _: sent.append(len(context.runtime.backward.gradients._sent)))
        loss = step.mean(model[1:](y))
    loss.backward()
    assert sent[0] >= 3


@pytest.mark.prerelease
def test_a_small_model_sends_gradients_during_the_backward_pass(ranks):
    ranks(buckets_in_flight, nodes=2)
