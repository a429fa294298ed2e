"""A script that is not right under gradient accumulation gets an error, never other weights."""

import contextlib
import gc
import inspect
import itertools
import os
import re
import subprocess
import sys
import warnings

import pytest
import torch
import torch.distributed as dist
import torch.distributed.nn
from torch.utils.data import DataLoader

import seqsync.torch
from turns.support import PTH, Denoiser, denoising_loss, flat_state, set_variable
from turns.support import launch as launch
from turns.test_accelerate import Setup, new_accelerator

pytestmark = [pytest.mark.slow, pytest.mark.oldest]


class Script:
    def __init__(self, new_model=Denoiser):
        self.accelerator = new_accelerator(Setup())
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


# A mistake, its message, and the text of the line that the message must name.
MISTAKES = [
    (without_accumulate, "outside accelerator.accumulate", "self.accelerator.backward("),
    (with_raw_backward, r"in place of loss.backward\(\), call accelerator.backward", None),
    (accumulating_by_index, r"optimizer.step\(\) only in some iterations", None),
    (with_two_loaders, "two loaders", None),
    (with_own_rates, "learning rate has changed", "self.accelerator.backward("),
    (lambda s: s.run(after=lambda: s.raw_optimizer.step()), "SGD steps", "raw_optimizer.step"),
    (lambda s: s.run(after=lambda: s.raw_scheduler.step()), "StepLR steps", "raw_scheduler.step"),
    (lambda s: s.run(before=lambda: s.optimizer.zero_grad()), "after optimizer.step", "zero_grad"),
    (lambda s: s.run(after=s.model.zero_grad), "gradient of .* cleared", "accelerator.backward("),
    (lambda s: s.run(after=lambda: clip(s)), "clipped", "clip_grad_norm_"),
    (lambda s: s.run(after=lambda: s.accelerator.save_state("")), "is saved", "save_state"),
    (with_own_generator, "differ in x.*a generator or a value of each rank", None),
    (counting_iterations, "the training loop has ended", "break"),
]


def _mistakes():
    set_variable(2)
    source, _ = inspect.getsourcelines(sys.modules[__name__])
    for mistake, message, line in MISTAKES:
        with pytest.raises(seqsync.Error, match=message) as raised:
            mistake(script := Script())
        text = str(raised.value)
        del raised  # whose traceback holds the loop
        gc.collect()
        with contextlib.suppress(seqsync.UnsupportedError):  # the exception has ended the loop
            script.accelerator.wait_for_everyone()
        del script
        if line:
            number = int(text.partition(f"{__file__}:")[2].partition(",")[0])
            assert line in source[number - 1], text


def test_each_mistake_names_its_line(launch):
    launch(_mistakes)


def _unusual_scripts():
    def peeking(script):
        first = iter(script.loader)
        next(first)
        script.run()

    def validating_in_training_mode(script):
        for _ in range(2):
            for clip in script.other_loader:
                with torch.no_grad():
                    denoising_loss(script.model, clip)
            script.run()

    def training_in_eval_mode(script):
        script.model.eval()
        script.run()

    def gathering(script):
        script.run(before=lambda: script.accelerator.gather(torch.ones(1)))

    def counting_steps(script):
        for clip in script.loader:
            with script.accelerator.accumulate(script.model):
                script.backward(clip)
                script.optimizer.step()
            if script.accelerator.sync_gradients:
                break

    def with_two_passes(script):
        for clip in script.loader:
            with script.accelerator.accumulate(script.model):
                script.backward(clip)
                script.backward(clip)
                script.optimizer.step()
                script.optimizer.zero_grad()

    def asking_early(script):
        for clip in script.loader:
            with script.accelerator.accumulate(script.model):
                steps = script.accelerator.sync_gradients
                script.backward(clip)
                if steps:
                    script.optimizer.step()
                    script.optimizer.zero_grad()

    cases = {
        asking_early: None,
        peeking: None,
        counting_steps: None,
        validating_in_training_mode: None,
        with_two_passes: None,
        gathering: r"accelerator.gather\(\) at .* gets the same batch",
        training_in_eval_mode: "the first batch of a loader has run unsplit",
    }

    def run(case):
        case(script := Script())
        return flat_state(script.raw_model)

    expected = {case: run(case) for case in cases}
    set_variable(2)
    for case, message in cases.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            torch.testing.assert_close(run(case), expected[case], atol=1e-5, rtol=0)
        texts = [str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning]
        assert len(texts) == bool(message) and all(re.search(message, x) for x in texts), texts


def test_unusual_scripts_have_their_weights(launch):
    launch(_unusual_scripts)


def _suspicious_scripts():
    set_variable(2)
    script = Script()
    with pytest.warns(seqsync.SeqsyncWarning, match="trained on only 1/2 of its batches"):
        script.run(loader=itertools.islice(script.loader, 2))
    with pytest.warns(seqsync.SeqsyncWarning, match=r"distributed.nn.all_gather\(\) at"):
        script.run(before=lambda: torch.distributed.nn.all_gather(torch.ones(1)))
    embeddings = torch.ones(1, requires_grad=True)
    with pytest.raises(seqsync.errors.UnsupportedError, match="depends on it may be wrong"):
        script.run(before=lambda: torch.distributed.nn.all_gather(embeddings))


def test_scripts_that_may_get_other_weights_are_warned(launch):
    launch(_suspicious_scripts)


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

    expected = run(with_experts)
    set_variable(2)
    with pytest.warns(seqsync.SeqsyncWarning, match="gets the same batch"):
        torch.testing.assert_close(run(with_experts), expected, atol=1e-5, rtol=0)
    with pytest.raises(seqsync.errors.UnsupportedError, match="depends on it may be wrong"):
        run(Contrastive)


def test_inside_the_model_only_experts_may_gather_with_a_gradient(launch):
    launch(_gathers_inside_the_model)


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
