"""A fault in one tensor is named, and rounding is never taken for one.

The probe and the verdict are the tool's own. All runs share their processes, which saves minutes.
"""

import gc
import os
import random
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.seeds import seeds_from
from support.split.jobs import WIDTH, Job, error
from support.split.variable import set_variable
from torch import nn
from torch.nn import functional as F

from seqsync.compare import measures, records
from seqsync.compare.probe import _rounding
from seqsync.compare.probe.recorder import StepRecorder
from seqsync.compare.records import ProbeRequest
from seqsync.compare.runs import CommandRun, Ending
from seqsync.compare.verdict import VerdictKind, judge

pytestmark = pytest.mark.slow

STEPS = 4


class Block(nn.Module):
    """The true gradient of `key.bias` is zero."""

    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x):
        rows = (layer(self.norm(x)) for layer in (self.query, self.key, self.value))
        y = F.scaled_dot_product_attention(
            *(y.unflatten(-1, (2, -1)).transpose(1, 2) for y in rows)
        )
        return x + self.out(y.transpose(1, 2).flatten(2))


class Net(nn.Module):
    def __init__(self, seed, precision):
        super().__init__()
        torch.manual_seed(seed)
        self.blocks = nn.Sequential(Block(), Block())
        self.has_16_bits = precision == "bfloat16"

    def forward(self, x):
        with torch.autocast(x.device.type, torch.bfloat16, enabled=self.has_16_bits):
            return self.blocks(x)


def plant(job, name, factor):
    weight = job.nets[0].get_parameter(name)
    if job.is_zero:
        from deepspeed.utils import safe_get_full_grad, safe_set_full_grad

        safe_set_full_grad(weight, factor * safe_get_full_grad(weight))
    else:
        weight.grad.mul_(factor)


def train(job, seed, precision, fault=None):
    model = job.wrap(lambda: Net(seed, precision))
    if seed % 2 and not job.is_zero:
        job.optimizers[model] = torch.optim.AdamW(model.parameters())
    for _ in range(STEPS):
        x = job.batch()
        job.backward(error(model(x), x.flip(1)), model)
        if fault:
            plant(job, *fault)
        job.step(model)


def verdicts(folder, wrapper, cases, device="cpu"):
    """Each case has a seed, a precision, and the fault of its split run."""
    gc.freeze()  # The probe then searches only the new objects.
    recorder = StepRecorder(ProbeRequest("", 0, 0))
    recorder.install()

    def run(name, *case):
        gc.collect()
        (own := folder / name).mkdir(exist_ok=True)
        recorder.__init__(records.ProbeRequest(str(own), STEPS, os.getpid()))
        train(Job(wrapper, device), *case)
        dist.barrier()
        ranks = records.read_all(own)
        return CommandRun(name, Ending.STOPPED, ranks, tensors=records.read_tensors(own, ranks))

    def runs_without_fault(name):
        """Cases that differ only in their fault share these."""
        settings = dict.fromkeys(case[:2] for case in cases)
        runs = {each: run(f"{name} {n}", *each) for n, each in enumerate(settings)}
        return [runs[case[:2]] for case in cases]

    plain = runs_without_fault("plain")
    with mock.patch.dict(nn.modules.module._global_forward_hooks):
        _rounding.perturb_layers()
        perturbed = runs_without_fault("perturbed")
    set_variable(2)
    split = [run(f"split {n}", *case) for n, case in enumerate(cases)]
    assert list(map(measures.rounding_precision, plain, split)) == [case[1] for case in cases]
    return list(map(judge, plain, split, plain, perturbed))


def costly(wrapper):
    group = [pytest.mark.xdist_group("frameworks")] * wrapper.startswith("ZeRO")
    return pytest.param(wrapper, marks=[pytest.mark.thorough, *group])


@pytest.mark.cases(prerelease=["DDP", "FSDP2", "ZeRO-2"])
@pytest.mark.parametrize(
    "wrapper",
    [pytest.param("DDP", marks=pytest.mark.oldest), *map(costly, ["FSDP2", "ZeRO-2", "ZeRO-3"])],
)
def test_a_zeroed_or_doubled_gradient_is_named(request, launch, tmp_path, wrapper):
    if wrapper.startswith("ZeRO"):
        request.getfixturevalue("with_deepspeed")
    names = [name for name, _ in Net(0, "").named_parameters() if not name.endswith("key.bias")]
    cases = []
    for precision in "float32", "bfloat16":
        for seed in seeds_from(1, 1):
            stream = random.Random(f"{seed} {wrapper} {precision}")
            faults = None, (stream.choice(names), 0), (stream.choice(names), 2)
            cases += [(seed, precision, fault) for fault in faults]
    for case, verdict in zip(cases, launch(verdicts, tmp_path, wrapper, cases)[0], strict=True):
        fault = case[2]
        assert verdict.kind is (VerdictKind.DIFFERENT if fault else VerdictKind.SAME), case
        assert not fault or f"the gradient of {fault[0]} is " in verdict.reason, (case, verdict)


def _sound_runs(folder, seeds):
    join(folder)
    return verdicts(folder, "DDP", [(seed, "bfloat16", None) for seed in seeds], "cuda")


@pytest.mark.prerelease
def test_sound_runs_on_noisy_gpus_are_the_same(gpus, tmp_path):
    """SEQSYNC_TEST_SEEDS chooses more runs. Each takes about 4 s."""
    seeds = list(seeds_from(1, 5))
    found, _ = gpus(_sound_runs, tmp_path, seeds, env=mock_gpu.settings(noise=1))
    assert [x for x in zip(seeds, found, strict=True) if x[1].kind is not VerdictKind.SAME] == []
