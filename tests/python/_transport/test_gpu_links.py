"""NCCL's connections open before the cache is full, and the planner learns their speeds."""

from unittest import mock

import mock_gpu
import pytest
import torch
from torch import nn

from seqsync.torch import Context, Mask, Speeds, parallelize, rank, unsplit
from seqsync.torch._plan import workload
from seqsync.torch._transport import gpu_links, job

MIB = 1 << 20


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(8, 96, device="cuda")

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 4, 8)).permute(2, 0, 3, 1, 4)
        return nn.functional.scaled_dot_product_attention(q, k, v).square().mean()


def connections(call):
    """Returns those that `call` needs. NCCL has one to each peer, and others for collectives."""
    if call.kind == "all-to-all":
        return {(kind, peer) for kind in ("send", "receive") for peer in call.ranks}
    return {(call.kind if call.peer is not None else "collective", call.peer)}


def validates_first(split):
    """Returns the peers of this rank. A cosine marks each emptying of the cache in the trace."""
    empty_cache = torch.cuda.empty_cache
    mark = torch.zeros(1, device="cuda")

    def marking_empty_cache():
        empty_cache()
        mark.cos_()

    with mock.patch.object(torch.cuda, "empty_cache", marking_empty_cache):
        with mock_gpu.tracing() as trace:
            model = parallelize(Layer(), split=split)
            x = torch.randn(1, 256, 8, device="cuda")
            with unsplit(model), torch.no_grad():
                model(x)
            for _ in range(2):
                model(x).backward()

    is_empty = False
    connected = set()
    for launch in trace.launches:
        if launch.name.startswith("cos"):
            is_empty = True
        elif not launch.name.startswith(("nccl", "synchronize", "fill", "zero")):
            is_empty = False
        for call in launch.calls:
            needed = {(call.communicator, *each) for each in connections(call)}
            assert is_empty or needed <= connected, call
            connected |= needed
    return {peer for _, kind, peer in connected if kind == "send"} - {rank()}


def test_nccl_connects_right_after_the_cache_is_emptied(gpus):
    assert gpus(validates_first, "auto") == [{1}, {0}]


@pytest.mark.prerelease
@pytest.mark.parametrize("split", ["heads", "keys"])
def test_so_it_does_on_two_nodes(gpus, split):
    peers = gpus(validates_first, split, nodes=2, workers=4)
    assert peers == [{0, 1, 2, 3} - {own} for own in range(4)]


def attend(context):
    with context.step(64, Mask.causal(), placement="contiguous") as step, torch.no_grad():
        step.attention(*torch.randn(3, len(step.indices), 2, 8, device="cuda"))


def planned_speeds(given=None):
    """Returns the bandwidths that the schedule and the daemon get, and the bytes of the probe."""
    with (
        mock.patch.object(job, "Schedule", wraps=job.Schedule) as schedule,
        mock.patch.object(workload, "describe", wraps=workload.describe) as describe,
        mock_gpu.counting() as counts,
    ):
        attend(Context(nn.Module(), speeds=given))
    speeds = schedule.call_args.args[2]
    assert describe.call_args.args[2] == speeds
    assert torch.cuda.max_memory_allocated() < 65 * MIB
    assert torch.cuda.memory_reserved() < 8 * MIB

    with mock.patch.object(gpu_links, "_seconds", side_effect=AssertionError):
        attend(Context(nn.Module(), speeds=given))
    return *workload.of_devices(speeds)[1:], counts["received"] // MIB


@pytest.mark.parametrize(
    ("links", "planned"),
    [
        ((300e9, 300e9), 2e11),
        ((300e9, 25e9), 2e10),
        pytest.param((5e9, 5e9), 4e9, marks=pytest.mark.prerelease),
    ],
)
def test_the_slowest_link_of_a_node_is_planned_for(gpus, links, planned):
    env = [mock_gpu.settings(link=each) for each in links]
    assert gpus(planned_speeds, env=env) == [(5e10, planned, 96)] * 2


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("workers", "of_gpu", "planned"),
    [(4, 50e9, 5e10), (4, 3e9, 1e10), (3, 1.25e9, 2e9), (2, 1.25e8, 1e8)],
)
def test_the_network_of_a_node_is_planned_for(gpus, workers, of_gpu, planned):
    env = mock_gpu.settings(network=of_gpu)
    found = gpus(planned_speeds, nodes=2, workers=workers, env=env)
    assert [speeds[:2] for speeds in found] == [(planned, 2e11)] * workers


@pytest.mark.prerelease
def test_given_speeds_are_not_measured(gpus):
    given = Speeds(local_bandwidth=1e11)
    assert gpus(planned_speeds, given, env=mock_gpu.settings(link=5e9)) == [(5e10, 1e11, 0)] * 2


def calls_between_groups():
    with mock_gpu.tracing() as trace:
        parallelize(Layer(), cp_size=1)(torch.randn(1, 256, 8, device="cuda")).backward()
    return {call.kind for launch in trace.launches for call in launch.calls}


@pytest.mark.prerelease
def test_groups_do_not_connect_all_pairs_of_the_run(gpus):
    for kinds in gpus(calls_between_groups):
        assert "all-reduce" in kinds and not kinds & {"all-to-all", "send"}
