"""Kernels that are not deterministic end no right run, and hide no fault."""

import os
import re
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.split import mistakes
from support.split.jobs import PROBES, WIDTH, Job, Net, count
from support.split.variable import set_variable
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch._core.options import DEFAULT_OPTIONS
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.interop import new_memory

pytestmark = pytest.mark.slow

NOISY = mock_gpu.settings(noise=1)


def _results_and_leftovers():
    x = torch.randn(1, 2, 64, 16, device="cuda", dtype=torch.bfloat16)
    first, second = (nn.functional.scaled_dot_product_attention(x, x, x) for _ in range(2))
    assert 0 < (first - second).norm() < 0.01 * first.norm()
    assert (x @ x.mT).equal(x @ x.mT)
    return [torch.empty((), dtype=torch.uint8, device="cuda").item() for _ in range(8)]


def test_the_mock_has_noise(gpus):
    first, second = gpus(_results_and_leftovers, env=NOISY)
    assert first != second


class InBf16(Net):
    """Has autocast inside `forward`, as accelerate does."""

    def forward(self, x):
        with torch.autocast("cuda", torch.bfloat16):
            return self.head(super().forward(x).float())

    def head(self, y):
        return y, None


class WithMetrics(InBf16):
    def head(self, y):
        is_top1 = y.argmax(-1) == 0
        return y / y.std().item(), (is_top1, is_top1.float().mean())


class WithExperts(InBf16):
    """A flipped bit can change the number of tokens that an expert gets."""

    def head(self, y):
        rows = y[0]
        (chosen,) = torch.where(rows[:, 0] > rows[:, 1])
        counts = torch.arange(len(chosen), device=y.device)
        return rows.index_add(0, chosen, rows[chosen][counts].sin() / 4), None


class WithUnreadMemory(InBf16):
    def head(self, y):
        scores = torch.baddbmm(torch.empty(1, WIDTH, WIDTH, device=y.device), y.mT, y, beta=0)
        padded = torch.cat([y, 2 * torch.empty(1, 3, WIDTH, device=y.device)], 1)
        return padded[:, :-3] @ scores / y.shape[1], None


def _replays(folder, count):
    join(folder)
    set_variable(2)
    models = [(kind, 1, count) for kind in (InBf16, WithMetrics, WithExperts, WithUnreadMemory)]
    for kind, depth, steps in [*models, (InBf16, 30, count // 10)]:
        PROBES.clear()
        job = Job("DDP", "cuda")
        model = job.wrap(lambda kind=kind, depth=depth: kind(depth))
        job.optimizers[model].param_groups[0]["lr"] = 0.01
        for _ in range(steps):
            y, _ = model(job.batch(96 + 8 * job.rank))
            job.backward(job.gathered((y - 1).abs().mean()), model)
            job.step(model)
        assert PROBES.get("passes", 0) == 3 * steps
        assert torch.tensor(job.log).isfinite().all()


@pytest.mark.prerelease
def test_replays_in_bf16_raise_no_alarm(gpus, tmp_path):
    """Four small models make SEQSYNC_TEST_STEPS, and one with 30 layers a tenth of them."""
    gpus(_replays, tmp_path, int(os.environ.get("SEQSYNC_TEST_STEPS", 10)), env=NOISY)


def _zeroed_shapes():
    x = torch.ones(5, device="cuda", requires_grad=True)
    with (
        mock.patch.object(new_memory, "_fill_with_zeros") as fill,
        operand_log.recording(operand_log.OperandLog({})),
        new_memory.zeroed(mock.Mock(tile_tokens=None), DEFAULT_OPTIONS),
        torch.autograd.graph.save_on_cpu(pin_memory=True),
    ):
        checkpoint(torch.sin, x, use_reentrant=True)
        torch.empty(3)
    return [call.args[0].shape for call in fill.call_args_list]


def test_offloaded_checkpoints_are_not_zeroed_first(gpus):
    assert gpus(_zeroed_shapes) == [[(3,)]] * 2


def _with_fault(folder, mistake):
    join(folder)
    return mistakes.error_of(mistake, "cuda")


OF_VALUES = [(x, text) for x, text, _ in mistakes.MISTAKES if "values to" in text]


@pytest.mark.thorough
@pytest.mark.parametrize("mistake, message", OF_VALUES, ids=[x.__name__ for x, _ in OF_VALUES])
def test_a_planted_fault_is_caught_amid_noise(gpus, tmp_path, mistake, message):
    texts = gpus(_with_fault, tmp_path, mistake, env=NOISY, synchronizes=False)
    assert any(re.search(message, text) for text in texts), texts


class Wide(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(WIDTH, 4096), nn.Linear(4096, WIDTH))

    def forward(self, x):
        q = self[0](x).unflatten(-1, (32, 128)).transpose(1, 2)
        with mock_gpu.counting() as seen:
            y = nn.functional.scaled_dot_product_attention(q, q, q)
        count((x.shape[1], "cudnn" if seen["cudnn"] else "flash"))
        return self[1](y.transpose(1, 2).flatten(2))


def _kernels_near_the_threshold(folder):
    join(folder)
    set_variable(2)
    job = Job("DDP", "cuda")
    model = job.wrap(lambda: nn.Sequential(Wide(), Wide()).bfloat16())
    used = set()
    for tokens in (60_000, 72_000, 76_000, 48_000, 48_000):
        loss = model(job.batch(tokens + 1000 * job.rank).bfloat16()).mean()
        dist.barrier()
        loss.backward()
        kernels = set(PROBES)
        PROBES.clear()
        assert len(kernels) == 2, kernels  # one for each batch
        used |= {name for _, name in kernels}
    assert used == {"cudnn", "flash"}


@pytest.mark.thorough
def test_a_repeat_takes_the_kernels_of_its_first_pass(gpus, tmp_path):
    gpus(_kernels_near_the_threshold, tmp_path, env=mock_gpu.settings(without_values=1))
