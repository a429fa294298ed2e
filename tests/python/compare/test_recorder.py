"""The probe of seqsync-compare records the steps of a rank, here without the command."""

import math
import os
import re
import sys
import types
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import WIDTH, Job, Net
from support.split.variable import set_variable
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.utils.data import DataLoader

from seqsync.compare.probe import _rounding
from seqsync.compare.probe._names import TensorNames
from seqsync.compare.probe.recorder import StepRecorder
from seqsync.compare.records import ProbeRequest, Update, read_all, read_buffers

STEPS = 3


@pytest.fixture
def record(launch, tmp_path):
    """`record(script)` returns the record of rank 0, and the result of its script."""

    def main(script):
        StepRecorder(ProbeRequest(str(tmp_path), STEPS + 1, os.getpid())).install()
        return script()

    def run(script):
        result, _ = launch(main, script)
        records = read_all(tmp_path)
        assert records, "no step was recorded"
        return records[0], result

    return run


def train(model, before_step=lambda: None, loader_class=DataLoader, device="cpu"):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    results = []
    for x in loader_class(torch.randn(STEPS, 4)):
        model(x.to(device)).sum().backward()
        results.append(before_step())
        optimizer.step()
    return results


def test_a_step_has_its_batch_and_its_norm(record):
    def script():
        model = nn.Linear(4, 4)
        return train(model, lambda: nn.utils.clip_grad_norm_(model.parameters(), 0.1).item())

    rank, norms = record(script)
    assert [(step.batches, *step.norms) for step in rank.steps] == [(1, x) for x in norms]


def test_a_step_has_the_saved_buffers_of_the_trained_model(record, tmp_path):
    def script():
        model = nn.Sequential(nn.Linear(4, 4), nn.Unflatten(1, (1, 4)), nn.BatchNorm1d(1))
        model.register_buffer("cache", torch.ones(3), persistent=False)
        model[0].register_buffer("offloaded", torch.ones(3, device="meta"))
        model[1].register_buffer("edges", torch.eye(3).to_sparse())
        model[1].register_buffer("phases", torch.ones(3, dtype=torch.complex64).conj())
        model[1].register_buffer("freed", torch.ones(3))
        model[1].freed.untyped_storage().resize_(0)
        train(model)

    record(script)
    steps = list(read_buffers(tmp_path, [Update(0, n, 0) for n in range(STEPS)]).values())
    counter = "model.2.num_batches_tracked"
    groups = list(map(list, steps[0].groups.values()))
    assert groups == [["model.2.running_mean", "model.2.running_var"], [counter]]
    assert [math.hypot(*step.groups[counter][counter]) for step in steps] == [1, 2, 3]
    assert steps[0].skipped == [
        "model.0.offloaded",
        "model.1.edges",
        "model.1.phases",
        "model.1.freed",
    ]


def test_a_system_without_vmhwm_has_a_peak(record, monkeypatch):
    read_text = Path.read_text
    temporary_bytes = 64 << 20

    def read_as_in_gvisor(path, **options):
        return re.sub("VmHWM.*\n", "", read_text(path, **options))

    def script():
        monkeypatch.setattr(Path, "read_text", read_as_in_gvisor)
        train(nn.Linear(4, 4), lambda: len(b"x" * temporary_bytes))

    rank, _ = record(script)
    assert rank.peak_bytes > rank.start_bytes + temporary_bytes / 2 > temporary_bytes


def _without_set_device(folder, weights_device):
    del os.environ["LOCAL_RANK"]  # or the mock would object to the other GPU
    StepRecorder(ProbeRequest(str(folder), STEPS + 1, os.getpid())).install()
    if weights_device != "cpu":
        torch.empty(200 << 20, dtype=torch.uint8, device="cuda:2")  # as a loaded checkpoint may be
    torch.empty(100 << 20, dtype=torch.uint8, device="cuda:1")
    train(nn.LayerNorm(4).to(weights_device), device=weights_device)
    return read_all(folder)[0]


@pytest.mark.parametrize("weights_device", ["cuda:1", "cpu"])
@pytest.mark.gpu(at_least=3)
def test_the_peak_is_that_of_the_weights_gpu(gpus, tmp_path, weights_device):
    (rank,) = gpus(_without_set_device, tmp_path, weights_device, workers=1)
    assert rank.gpu and rank.peak_bytes >> 20 == 100


def test_short_calls_get_a_turn_unless_they_look_like_prompts(launch, tmp_path):
    class Decoder(Net):
        pass

    class Teacher(Net):
        pass

    class TextEncoder(Net):
        def forward(self, ids):
            return super().forward(ids[..., None].expand(-1, -1, WIDTH).float())

    def script():
        StepRecorder(ProbeRequest(str(tmp_path), STEPS + 1, os.getpid())).install()
        set_variable("auto")
        job = Job("DDP")
        model = job.wrap()
        kinds = Decoder, Teacher, TextEncoder
        torch.manual_seed(0)
        decoder, teacher, encoder = (kind(3).requires_grad_(False).eval() for kind in kinds)
        for _ in range(2):
            with torch.no_grad():
                x = teacher(job.batch(100)) + encoder(torch.arange(100)[None])
            job.backward(decoder(model(x)).square().mean(), model)
            job.step(model)

    launch(script)
    models = {x.name: (x.split_batches, x.whole_batches) for x in read_all(tmp_path)[0].models}
    assert models == {"Net": (4, 0), "Decoder": (4, 0), "Teacher": (4, 0)}


def test_the_perturbed_run_has_repeatable_errors_of_the_size_of_rounding(launch):
    def script():
        x = torch.randn(64, 64)
        layers = [nn.Linear(64, 64), nn.Linear(64, 64).bfloat16(), nn.Tanh()]
        inputs = [x, x.bfloat16(), x]

        def outputs():
            return [layer(x).detach().float() for layer, x in zip(layers, inputs, strict=True)]

        exact = outputs()
        state = torch.get_rng_state()
        _rounding.perturb_layers()
        assert all(map(torch.equal, outputs(), outputs()))
        assert torch.equal(torch.get_rng_state(), state)
        return [float((a - b).norm() / a.norm()) for a, b in zip(exact, outputs(), strict=True)]

    (in_float32, in_bfloat16, without_weights), _ = launch(script)
    assert 1e-6 < in_float32 < 4e-6
    assert 1e-3 < in_bfloat16 < 4e-3
    assert without_weights == 0


def test_a_weight_that_was_frozen_in_the_first_update_is_named():
    names = TensorNames()
    model = nn.ModuleDict({"generator": nn.PReLU(), "critic": nn.PReLU()})
    for name, weight in model.requires_grad_(False).named_parameters():
        assert [x.name for x in names.gradients([weight.requires_grad_()])] == [name]


def test_a_master_copy_of_colossalai_has_the_name_of_its_weight(monkeypatch):
    model = nn.Linear(4, 4)
    shard = model.bias.detach()[:2].clone()

    class OptimizerWrapper:
        def get_master_to_working_map(self):
            return {id(shard): model.bias}

    stand_in = types.SimpleNamespace(OptimizerWrapper=OptimizerWrapper)
    monkeypatch.setitem(sys.modules, "colossalai.interface", stand_in)
    _optimizer = OptimizerWrapper()
    found = TensorNames().gradients([shard, torch.ones(2)])
    assert [x.name for x in found] == ["bias", "tensor 2 of the optimizer"]


def test_the_norm_of_fsdp1_is_recorded(record):
    def script():
        model = FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"))
        return train(model, lambda: model.clip_grad_norm_(0.1).item())

    rank, norms = record(script)
    assert [step.norms for step in rank.steps] == [[x] for x in norms]


def test_a_batch_that_accelerate_reads_ahead_counts_for_its_own_step(record):
    from accelerate.data_loader import DataLoaderShard

    rank, _ = record(lambda: train(nn.Linear(4, 4), loader_class=DataLoaderShard))
    assert [step.batches for step in rank.steps] == [1] * STEPS


def test_a_sum_in_bfloat16_lowers_the_precision(record):
    def script():
        model = nn.Linear(4, 4)
        train(model, lambda: dist.all_reduce(model.weight.grad.bfloat16()))

    rank, _ = record(script)
    assert (rank.precision, rank.rounding_precision) == ("float32", "bfloat16")


@pytest.mark.parametrize("has_scaler", [False, True], ids=["plain", "with_scaler"])
def test_an_own_step_is_recorded(record, has_scaler):
    from accelerate import Accelerator
    from accelerate.optimizer import AcceleratedOptimizer

    def script():
        weight = nn.Parameter(torch.ones(4))
        optimizer = torch.optim.SGD([weight], 0.1)
        optimizer.step = lambda closure=None: weight.data.sub_(weight.grad)
        scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
        if has_scaler:  # as `prepare` does for float16 on a GPU
            Accelerator(cpu=True)
            optimizer = AcceleratedOptimizer(optimizer, scaler=scaler)
        for _ in range(STEPS):
            scaler.scale(weight.sum()).backward()
            optimizer.step()

    rank, _ = record(script)
    assert [step.updates for step in rank.steps] == [1] * STEPS
