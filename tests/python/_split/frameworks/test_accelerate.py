"""An unchanged accelerate script has the same run with SEQSYNC_SPLIT as without it."""

import contextlib
import io
import os
import random
import warnings

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.frameworks.accelerators import Setup, new_accelerator
from support.split.variable import Denoiser, denoising_loss, flat_state, set_variable
from support.versions import needs
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import seqsync.torch

pytestmark = pytest.mark.slow


class Stream(IterableDataset):
    def __init__(self, clips):
        self.clips = clips

    def __iter__(self):
        return iter(self.clips)


class Augmented(list):
    def __getitem__(self, index):
        return super().__getitem__(index) * random.uniform(0.5, 1) + np.random.rand()


def new_loader(setup):
    is_mixed = setup.loader != "dispatching"  # which concatenates the ranks' batches
    clips = [torch.randn(17 + 9 * (i % 4) * is_mixed, 4) for i in range(setup.samples)]
    if setup.loader == "shuffled":
        return DataLoader(Augmented(clips), shuffle=True)
    if setup.loader == "buckets":
        buckets = [[i, i % 4][: 1 + i % 2] for i in range(setup.samples)]
        return DataLoader(clips, batch_sampler=buckets + buckets[: -len(buckets) % 12])
    if setup.loader == "own sampler":
        return DataLoader(clips, sampler=DistributedSampler(clips))
    return DataLoader(Stream(clips))


class Lora(nn.Module):
    """As in kohya's trainers, it has no `forward`."""

    def __init__(self, layer):
        super().__init__()
        self.low_rank = nn.Sequential(nn.Linear(32, 2, bias=False), nn.Linear(2, 16, bias=False))
        layer.forward = lambda x, frozen=layer.forward: frozen(x) + self.low_rank(x)


def prepare(accelerator, setup):
    """Returns the model to call, the module with the trained weights, and the optimizer."""
    model = Denoiser(has_batch_norm=setup.wrapper == "DDP with batch norm")
    for block in model.blocks if setup.checkpoints else ():
        block.forward = lambda x, run=block.forward: checkpoint(run, x, use_reentrant=False)
    trained = model
    if setup.wrapper == "LoRA by hand":
        trained = Lora(model.requires_grad_(False).blocks[0].linear2)
    optimizer = torch.optim.SGD([p for p in trained.parameters() if p.requires_grad], 0.1, 0.5)
    if trained is not model:  # on CPUs, `prepare` would put even a frozen model into DDP
        model = accelerator.prepare_model(model, evaluation_mode=True)
        _, optimizer = accelerator.prepare(trained, optimizer)
    else:
        model, optimizer = accelerator.prepare(model, optimizer)
    return torch.compile(model, backend="eager") if setup.compiles else model, trained, optimizer


def weights_of(trained, setup):
    if setup.wrapper != "ZeRO-3":
        return flat_state(trained)
    import deepspeed

    return torch.cat(
        [deepspeed.utils.safe_get_full_fp32_param(p).flatten() for p in trained.parameters()]
    )


def validate(accelerator, model, loader, setup):
    """All ranks validate on their own samples, and then rank 0 samples alone."""
    model.eval()
    losses = []
    for clip in loader:
        with torch.no_grad():
            losses += accelerator.gather_for_metrics(denoising_loss(model, clip)[None]).tolist()
    if accelerator.is_main_process and setup.wrapper not in ("FSDP2", "ZeRO-3"):
        with torch.no_grad():
            losses.append(accelerator.unwrap_model(model)(torch.randn(1, 50, 4)).sum().item())
    model.train()
    return losses


def train(setup, folder=None, resumes=False):
    """Returns what must not depend on the variable. With `folder`, it saves or resumes once."""
    from accelerate.utils import set_seed

    accelerator = new_accelerator(setup)
    set_seed(0)
    model, trained, optimizer = prepare(accelerator, setup)
    start = weights_of(trained, setup)
    inner = optimizer.optimizer if "ZeRO" not in setup.wrapper else optimizer.optimizer.optimizer
    scheduler = accelerator.prepare_scheduler(torch.optim.lr_scheduler.LinearLR(inner, 1, 0.2, 40))
    loader = new_loader(setup)
    if setup.loader != "own sampler":
        loader = accelerator.prepare(loader)
    validation = DataLoader(torch.randn(5, 24, 4))
    set_seed(1, device_specific=True)
    if resumes:
        accelerator.load_state(folder)

    log = []
    for epoch in range(int(resumes), 2):
        for clip in loader:
            with accelerator.accumulate(model):
                loss = denoising_loss(model, clip)
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    for p in trained.parameters() if setup.wrapper == "LoRA by hand" else ():
                        p.grad = accelerator.reduce(p.grad, "mean")
                    accelerator.clip_grad_norm_(trained.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            log += [loss.item(), torch.rand(()).item()]
            if accelerator.sync_gradients:
                log += [scheduler.get_last_lr()[0], accelerator.step]
                if accelerator.is_main_process:  # as F5-TTS samples from its latest batch
                    log.append((clip + torch.rand_like(clip)).mean().item())
        log += validate(accelerator, model, accelerator.prepare(validation), setup)
        if folder and epoch == 0:
            accelerator.save_state(folder)
            accelerator.wait_for_everyone()
    log += [torch.rand(()).item(), random.random(), np.random.rand()]
    return weights_of(trained, setup) - start, log, model


def assert_same_run(actual, expected, setup):
    (change, log, model), (expected_change, expected_log, _) = actual, expected
    assert expected_change.abs().max() > 1e-3, setup
    tolerance = 1e-5 if setup.precision == "no" else 0.03 * expected_change.abs().max()
    assert (change - expected_change).abs().max() <= tolerance, setup
    assert log == pytest.approx(expected_log, rel=1e-4 if setup.precision == "no" else 0.1), setup
    assert seqsync.torch.explain(model).split_calls > 0, setup


def _compare(size, setups):
    expected = [train(setup) for setup in setups]
    lines = set_variable(size)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    for setup, plain in zip(setups, expected, strict=True):
        assert_same_run(train(setup), plain, setup)
    assert len(lines) == len(set(lines)) and bool(lines) == (dist.get_rank() == 0)
    return lines


# Each loader and each wrapper, with epochs that end within a step and with some that do not.
SETUPS = [
    Setup("shuffled", "DDP", accumulation=3, samples=13),
    Setup("buckets", "DDP with batch norm", accumulation=2, samples=7),
    Setup("own sampler", "FSDP2", accumulation=2, samples=8, checkpoints=True),
    Setup("iterable", "LoRA by hand", accumulation=1, samples=9),
    Setup("dispatching", "DDP", accumulation=2, samples=11, checkpoints=True),
]
IN_TWO_GROUPS = [
    Setup("shuffled", "LoRA by hand", accumulation=2, samples=13, checkpoints=True),
    Setup("dispatching", "FSDP2", accumulation=3, samples=10),
    Setup("iterable", "DDP with batch norm", accumulation=1, samples=7),
]
WITH_ZERO = [
    Setup("shuffled", "ZeRO-1", accumulation=3, samples=11),
    Setup("iterable", "ZeRO-2", accumulation=2, samples=7, checkpoints=True),
    Setup("buckets", "ZeRO-3", accumulation=2, samples=9),
]


@pytest.mark.cases(prerelease=["two groups"])
@pytest.mark.thorough
@needs("torch", "2.6", "torch.distributed.fsdp.fully_shard")
@pytest.mark.parametrize(
    "workers, setups", [(2, SETUPS), (4, IN_TWO_GROUPS)], ids=["one group", "two groups"]
)
def test_loaders_and_wrappers(launch, workers, setups):
    line, *_ = launch(_compare, 2, setups, workers=workers)[0]
    assert "Denoiser over groups of 2 ranks; " in line


@pytest.mark.prerelease
@pytest.mark.xdist_group("frameworks")
def test_zero(launch, with_deepspeed):
    launch(_compare, 2, WITH_ZERO)


@pytest.mark.thorough
def test_mixed_precision(launch):
    launch(_compare, 2, [Setup(precision="bf16", accumulation=2, samples=6)])


@pytest.mark.prerelease
@needs("torch", "2.12", "compiling a split model")
def test_compiled_model(launch):
    launch(_compare, 2, [Setup("dispatching", compiles=True, samples=4)])


def _resume(folder):
    setup = Setup("own sampler", accumulation=2, samples=8)  # an epoch ends with a step
    expected, *_ = train(setup, folder / "plain")
    set_variable(2)
    assert seqsync.torch.explain(train(setup, folder / "split")[2]).split_calls
    assert (train(setup, folder / "plain", resumes=True)[0] - expected).abs().max() <= 1e-5
    return expected.tolist()


def _resume_without_variable(folder, expected):
    change, *_ = train(Setup("own sampler", accumulation=2, samples=8), folder, resumes=True)
    assert (change - torch.tensor(expected)).abs().max() <= 1e-5


@pytest.mark.prerelease
def test_a_checkpoint_resumes_with_and_without_the_variable(launch, tmp_path):
    expected, _ = launch(_resume, tmp_path)
    (tmp_path / "store").unlink(missing_ok=True)
    launch(_resume_without_variable, tmp_path / "split", expected)


def _verify_and_explain():
    setup = Setup(samples=4)
    expected = train(setup)
    set_variable(2)
    os.environ.update(SEQSYNC_VERIFY="1", SEQSYNC_EXPLAIN="1")
    with contextlib.redirect_stdout(io.StringIO()) as out:
        with contextlib.redirect_stderr(io.StringIO()) as errors:
            actual = train(setup)
    assert_same_run(actual, expected, setup)
    model = actual[2].module
    x = torch.ones(1, 40, 4)
    assert "28 gradients" in seqsync.torch.verify(model, lambda model: model(x).square().mean())
    return out.getvalue(), errors.getvalue()


@pytest.mark.thorough
def test_the_variables_that_verify_and_explain(launch):
    (out, errors), other = launch(_verify_and_explain)
    assert "the loss and 28 gradients of Denoiser are those of the unsplit model" in errors
    assert out.count("the first training step of Denoiser") == out.count("FLOPs were split") == 1
    assert other == ("", "")
