"""An accelerate script need not be right under gradient accumulation, since its body runs once."""

import os
import subprocess
import sys
import warnings

import pytest
import torch
import torch.distributed as dist
import torch.distributed.nn
from support.frameworks.accelerators import Setup, new_accelerator
from support.split.variable import PTH, Denoiser, denoising_loss, flat_state, set_variable
from torch.utils.data import DataLoader

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.oldest]


class Script:
    def __init__(self, new_model=Denoiser, accumulation=1):
        self.accelerator = new_accelerator(Setup(accumulation=accumulation))
        torch.manual_seed(0)
        self.raw_model = new_model()
        self.raw_optimizer = torch.optim.SGD(self.raw_model.parameters(), 0.1)
        self.raw_scheduler = torch.optim.lr_scheduler.StepLR(self.raw_optimizer, 100)
        loaders = (DataLoader(torch.randn(4, 20, 4)) for _ in range(2))
        prepared = self.accelerator.prepare(self.raw_model, self.raw_optimizer, *loaders)
        self.model, self.optimizer, self.loader, self.other_loader = prepared

    def backward(self, clip):
        self.accelerator.backward(denoising_loss(self.model, clip))

    def run(self, before=lambda: None, after=lambda: None, loader=None):
        for clip in loader or self.loader:
            with self.accelerator.accumulate(self.model):
                before()
                self.backward(clip)
                after()
                self.optimizer.step()
                self.optimizer.zero_grad()


def without_accumulate(script):
    for clip in script.loader:
        script.backward(clip)


def with_raw_backward(script):
    for clip in script.loader:
        with script.accelerator.accumulate(script.model):
            denoising_loss(script.model, clip).backward()


def with_two_loaders(script):
    for clip, _ in zip(script.loader, script.other_loader, strict=True):
        script.backward(clip)


def with_own_rates(script):
    group = script.optimizer.param_groups[0]
    script.run(after=lambda: group.update(lr=group["lr"] / 2))


def counting_iterations(script):
    for step, clip in enumerate(script.loader):
        with script.accelerator.accumulate(script.model):
            script.backward(clip)
        if step == 2:
            break
    script.accelerator.wait_for_everyone()


def accumulating_by_index(script):
    for index, clip in enumerate(script.loader):
        with script.accelerator.accumulate(script.model):
            script.backward(clip)
            if index % 2 == 1:
                script.optimizer.step()
                script.optimizer.zero_grad()


def with_own_generator(script):
    own = torch.Generator().manual_seed(dist.get_rank())
    for clip in script.loader:
        script.backward(clip + torch.rand((), generator=own))


def clip(script):
    return script.accelerator.clip_grad_norm_(script.model.parameters(), 1.0)


def peeking(script):
    next(iter(script.loader))
    script.run()


def validating_in_training_mode(script):
    for _ in range(2):
        for clip in script.other_loader:
            with torch.no_grad():
                denoising_loss(script.model, clip)
        script.run()


def with_two_passes(script):
    for clip in script.loader:
        with script.accelerator.accumulate(script.model):
            script.backward(clip)
            script.backward(clip)
            script.optimizer.step()
            script.optimizer.zero_grad()


def loading_ahead(script):
    clips = list(script.loader)
    script.run(loader=clips)


HABITS = {
    "plain": (without_accumulate, with_raw_backward, accumulating_by_index, with_own_generator),
    "rare": (
        *(with_two_loaders, with_own_rates, counting_iterations, peeking, loading_ahead),
        *(validating_in_training_mode, with_two_passes),
    ),
    "accumulating": (
        lambda s: s.run(after=lambda: s.raw_scheduler.step()),
        lambda s: s.run(before=lambda: s.optimizer.zero_grad()),
        lambda s: s.run(before=lambda: s.accelerator.gather(torch.ones(1))),
        lambda s: s.run(after=lambda: clip(s)),
    ),
}


def _habits(names):
    def run(habit):
        habit(script := Script(accumulation=2 if names == "accumulating" else 1))
        script.raw_optimizer.step()
        return flat_state(script.raw_model), script.model

    expected = {habit: run(habit)[0] for habit in HABITS[names]}
    set_variable(2)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    for habit, weights in expected.items():
        actual, model = run(habit)
        torch.testing.assert_close(actual, weights, atol=1e-5, rtol=0)
        assert seqsync.torch.explain(model).split_share > 0.9


@pytest.mark.cases(thorough=["plain"])
@pytest.mark.parametrize(
    "names",
    ["plain", *(pytest.param(x, marks=pytest.mark.prerelease) for x in ("rare", "accumulating"))],
)
def test_each_habit_has_its_plain_weights(launch, names):
    launch(_habits, names)


class Contrastive(Denoiser):
    def forward(self, *args):
        y = super().forward(*args)
        return y - torch.stack(torch.distributed.nn.all_gather(y.mean())).mean()


class GatheringExperts(torch.nn.Linear):
    """Gets the tokens of all ranks and returns each to its own, as Megatron's experts can."""

    def forward(self, x):
        tokens = super().forward(torch.stack(torch.distributed.nn.all_gather(x)))
        return tokens[dist.get_rank()]


def with_experts():
    model = Denoiser()
    model.experts = GatheringExperts(4, 4)
    seqsync.torch.register_rule(model.experts, "...* -> ...*", in_place=True)
    model.register_forward_hook(lambda module, _, y: module.experts(y))
    return model


def _gathers_inside_the_model():
    def run(new_model):
        script = Script(new_model)
        script.run()
        return flat_state(script.raw_model)

    expected = run(with_experts), run(Contrastive)
    lines = set_variable(2)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    actual = run(with_experts), run(Contrastive)
    torch.testing.assert_close(actual, expected, atol=1e-5, rtol=0)
    return lines


@pytest.mark.thorough
def test_only_a_model_whose_experts_gather_takes_turns_as_a_whole(launch):
    (line,) = (x for x in launch(_gathers_inside_the_model)[0] if "its own turns" in x)
    assert "Contrastive" in line and "needs the batches of all ranks at once" in line


def _python(code, **variables):
    start = f"import site; site.addpackage({str(PTH.parent)!r}, {PTH.name!r}, set()); "
    command = sys.executable, "-c", start + code
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def test_both_variables_are_an_error():
    result = _python("pass", SEQSYNC_SPLIT="2", SEQSYNC_CP_SIZE="2")
    assert result.returncode == 1 and "are both set" in result.stderr


def test_the_variable_imports_no_library_by_itself():
    result = _python("import sys; print('torch' in sys.modules)", SEQSYNC_SPLIT="2")
    assert (result.stdout, result.stderr) == ("False\n", "")
