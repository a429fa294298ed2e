"""Learning rates and the length of a run count groups, as if each were one process."""

import functools
import math
import os
import warnings

import pytest
import torch
from accelerate import Accelerator, DeepSpeedPlugin, PartialState
from accelerate.utils.deepspeed import DummyOptim, DummyScheduler
from support.frameworks.zero_3 import launched as launched
from support.groups import gloo
from support.tiny_models import text, tiny
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import seqsync.torch
from seqsync.integrations.max_steps import MaxStepsCheck
from seqsync.torch._models.call import hooks

STEPS = 4
ACCUMULATION = 2
LINEAR = [1 - step / STEPS for step in range(STEPS)]
ADAM = {"type": "AdamW", "params": {"lr": 1.0, "torch_adam": True}}
DECAY = {
    "type": "WarmupDecayLR",
    "params": {"total_num_steps": "auto", "warmup_num_steps": 2, "warmup_max_lr": 1.0},
}


def linear(optimizer, length):
    return LambdaLR(optimizer, lambda step: max(0.0, 1 - step / length))


def of_pytorch(model, processes):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1.0)
    return optimizer, linear(optimizer, STEPS * processes)


def from_a_callable(model, processes):
    optimizer = DummyOptim(model.parameters(), lr=1.0)
    return optimizer, DummyScheduler(optimizer, lr_scheduler_callable=lambda x: linear(x, STEPS))


def from_the_configuration(model, processes):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1.0)
    return optimizer, DummyScheduler(optimizer, total_num_steps=STEPS * processes)


def rates(accelerator, configuration, build, is_built_first=False):
    plugin = accelerator.deepspeed_plugin
    for name in "optimizer", "scheduler":
        plugin.deepspeed_config.pop(name, None)
    plugin.deepspeed_config.update(configuration)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    if is_built_first:
        optimizer, scheduler = build(model, accelerator.num_processes)
    seqsync.torch.parallelize(model, accelerator=accelerator, cp_size=2)
    if not is_built_first:
        optimizer, scheduler = build(model, accelerator.num_processes)
    loader = DataLoader(torch.randn(STEPS * ACCUMULATION * accelerator.num_processes, 32, 8))
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    found = []
    for x in loader:
        with accelerator.accumulate(model):
            if accelerator.sync_gradients:
                found.append(optimizer.param_groups[0]["lr"])
            accelerator.backward(model(x).square().mean())
            optimizer.step()
            scheduler.step()
    assert hooks.count_hooks(model, with_parameters=True) == {}  # DeepSpeed's are not the script's
    return found


def rates_of_deepspeed_alone():
    from deepspeed.runtime.lr_schedules import WarmupDecayLR

    optimizer = torch.optim.AdamW([nn.Parameter(torch.ones(1))], lr=1.0)
    scheduler = WarmupDecayLR(optimizer, **DECAY["params"] | {"total_num_steps": STEPS})
    found = []
    for _ in range(STEPS):
        found.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
    return found


def under_deepspeed(stage):
    PartialState(cpu=True)
    plugin = DeepSpeedPlugin(zero_stage=stage, gradient_accumulation_steps=ACCUMULATION)

    Accelerator(deepspeed_plugin=plugin)  # later ones take its plugin
    new = functools.partial(Accelerator, gradient_accumulation_steps=ACCUMULATION)
    assert rates(new(), {}, of_pytorch) == LINEAR
    assert rates(new(), {"optimizer": ADAM}, from_a_callable) == LINEAR
    assert rates(new(), {"scheduler": DECAY}, from_the_configuration) == rates_of_deepspeed_alone()
    with pytest.warns(seqsync.SeqsyncWarning, match="built before parallelize"):
        assert rates(new(), {}, of_pytorch, is_built_first=True) == LINEAR
    with pytest.raises(seqsync.Error, match="built before parallelize"):
        rates(new(), {"scheduler": DECAY}, from_the_configuration, is_built_first=True)


@pytest.mark.cases(prerelease=["1-2"])
@pytest.mark.slow
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("groups, stage", [(1, 2), pytest.param(2, 3, marks=pytest.mark.thorough)])
def test_a_schedule_under_deepspeed_has_the_rates_of_one_process(launched, groups, stage):  # noqa: F811
    launched(under_deepspeed, stage, size=2 * groups)


class Began(Exception):  # noqa: N818
    pass


class StopsAtOnce(Trainer):
    def training_step(self, *args, **kwargs):
        raise Began


def counts_steps(folder):
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    gloo(folder)
    sample = {name: rows[0] for name, rows in text(1, 16).items()}
    options = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": ACCUMULATION}
    options |= {"use_cpu": True, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments(folder, **options)
    trainer = seqsync.torch.parallelize(StopsAtOnce(tiny(), arguments), cp_size=2)

    def outcome(samples, epochs, max_steps, **of_axolotl):
        trainer.train_dataset = [sample] * samples
        vars(trainer.args).pop("sample_packing", None)
        vars(trainer.args).update(num_train_epochs=epochs, max_steps=max_steps, **of_axolotl)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with pytest.raises((Began, seqsync.Error)) as raised:
                trainer.train()
        if raised.type is not Began:
            return str(raised.value)
        return "warns" if any("max_steps" in str(x.message) for x in caught) else "trains"

    for_ranks = 1001 / (2 * ACCUMULATION * 2)
    refusal = outcome(1001, 1, math.ceil(for_ranks))
    assert "set max_steps=251 in" in refusal
    assert "both max_steps=126 and num_train_epochs=0.502" in refusal
    assert outcome(1001, 1, 251) == outcome(1001, 0.502, 126) == "trains"
    assert "max_steps=502" in outcome(1001, 2, 2 * math.floor(for_ranks))
    assert "max_steps=251" in outcome(
        1001, 1, math.floor(0.99 * for_ranks) - 1, sample_packing=True
    )
    for max_steps in -1, 10, 124, 127:
        assert outcome(1001, 1, max_steps) == "trains"
    assert outcome(1001, 3.0, math.ceil(3 * for_ranks)) == "warns"  # the default of the epochs
    assert "max_steps=753" in outcome(1001, 3.0, math.ceil(3 * for_ranks), sample_packing=False)
    assert outcome(4, 1, 1) == "trains"  # which is also right for the groups

    # A script that sets only `max_steps` trains, even if that is less than an epoch of its groups.
    check = next(x for x in trainer.callback_handler.callbacks if isinstance(x, MaxStepsCheck))
    trainer.remove_callback(check)
    trainer.add_callback(MaxStepsCheck(cp_size=8))
    assert outcome(1067, 3.0, 100) == "warns"


def test_max_steps_for_all_ranks_is_refused(ranks, tmp_path):
    ranks(counts_steps, tmp_path)
