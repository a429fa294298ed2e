"""A relay, a replay and offered calls on mock GPUs. test_gpu_loops.py has more loops."""

import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split import offered_calls
from support.split.jobs import PROBES, WIDTH, Block, Net, compare_on_gpus, expecting
from support.split.loops import relay_and_replay
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn

pytestmark = pytest.mark.slow


def test_ddp_and_fsdp(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", relay_and_replay), ("FSDP2", relay_and_replay)])


class Normalized(nn.Module):
    """Like a layer of a Conformer, it has a batch norm beside its attention."""

    def __init__(self):
        super().__init__()
        self.block = Block()
        self.norm = nn.SyncBatchNorm(WIDTH)

    def forward(self, x):
        return self.norm(self.block(x).mT).mT


def sync_batch_norm(job):
    def make():
        net = Net()
        net.blocks = nn.ModuleList(Normalized() for _ in range(2))
        return net

    offered_calls.train(job, job.wrap(make), steps=2)


@expecting(whole=True, warning="its turn has failed: TypeError")
def calls_beside_the_training(job):
    with threshold("0"):
        with offered_calls.splitting():
            offered_calls.validation_teacher_and_backbone(job)
            offered_calls.open_file_and_checkpoint(job)
        offered_calls.failure_before_a_backward_pass(job)


@pytest.mark.thorough
def test_offered_calls(gpus, tmp_path):
    cases = [("none", offered_calls.hooks_that_average), ("DDP", sync_batch_norm)]
    gpus(compare_on_gpus, tmp_path, 2, [*cases, ("DDP", calls_beside_the_training)])


def with_gradients_on_the_host(folder):
    loops = offered_calls.steps_in_hooks, offered_calls.hooks_that_average
    loops += (offered_calls.failure_in_a_backward_pass,)
    with mock.patch("seqsync.torch._split.backward.parking._KEPT_BYTES", 0), threshold("0"):
        compare_on_gpus(folder, 2, [("none", loop) for loop in loops])


def peak_with_steps_in_hooks(folder):
    """Returns it as a share of the weights' size."""
    dist.init_process_group(
        "nccl", f"file://{folder}/store", rank=int(os.environ["RANK"]), world_size=2
    )
    set_variable(2)
    model = Net(layers=0)
    model.first, model.last = nn.Linear(WIDTH, 4096), nn.Linear(4096, WIDTH)
    with torch.device("cuda"):
        model.blocks.extend(nn.Sequential(nn.Linear(4096, 4096), nn.GELU()) for _ in range(24))
    optimizers = {p: torch.optim.SGD([p], 0.0) for p in model.cuda().parameters()}

    def step(p):
        optimizers[p].step()
        p.grad = None

    for p in optimizers:
        p.register_post_accumulate_grad_hook(step)
    loss = model(torch.zeros(1, 64, WIDTH, device="cuda")).sum()
    torch.cuda.reset_peak_memory_stats()
    loss.backward()
    assert PROBES["passes"] > 1
    return torch.cuda.max_memory_allocated() / sum(p.nbytes for p in optimizers)


@pytest.mark.prerelease
def test_large_gradients_wait_on_the_host(gpus, tmp_path):
    gpus(with_gradients_on_the_host, tmp_path)


@pytest.mark.thorough
def test_an_optimizer_in_hooks_still_saves_memory(gpus, tmp_path):
    assert max(gpus(peak_with_steps_in_hooks, tmp_path, env={"MOCK_GPU_WITHOUT_VALUES": "1"})) < 1.5
