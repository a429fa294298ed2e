"""A split call skips padding where that is exact, or where the user has asked for it."""

import contextlib
import importlib
import math
import os

import peft
import pytest
import torch
import torch.distributed as dist
import transformers
from support.frameworks.trainers import SGD, assert_same, lora, padded, weights
from support.frameworks.trl_runs import case, other_model
from support.gpus import fully_shard
from support.split.trainer_runs import EVALUATING
from support.split.variable import set_variable
from support.tiny_models import tiny
from support.versions import needs
from torch.distributed.device_mesh import init_device_mesh

import seqsync
from seqsync import _option_variables
from seqsync.torch import parallelize

pytestmark = pytest.mark.slow
VARIABLE = "SEQSYNC_SKIP_PADDING"
MIXED = [400, 120, 60, 40] * 4
FOUR_SAMPLES = {"per_device_train_batch_size": 4}


def with_flops(function, *arguments):
    """Returns its result, and the FLOPs of the linear layers on all ranks."""
    everywhere = torch.profiler._ExperimentalConfig(profile_all_threads=True)
    options = {"record_shapes": True, "activities": [torch.profiler.ProfilerActivity.CPU]}
    with torch.profiler.profile(experimental_config=everywhere, **options) as profile:
        result = function(*arguments)
    events = profile.profiler.kineto_results.events()
    shapes = [event.shapes() for event in events if event.name() == "aten::mm"]
    flops = [None] * dist.get_world_size()
    dist.all_gather_object(flops, sum(2 * math.prod(a) * b[-1] for a, b, *_ in shapes))
    return result, sum(flops)


def batch(*lengths):
    torch.manual_seed(dist.get_rank())
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    ids = torch.randint(3, 90, mask.shape)
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.where(mask, -100)}


def own_loop():
    def step(**options):
        model = torch.nn.parallel.DistributedDataParallel(tiny())
        output = model(**batch(60, 10), use_cache=False, **options)
        output.loss.backward()
        return output.logits[1, 10:].detach().clone(), [p.grad for p in model.parameters()]

    expected = step()
    lines = set_variable(2)
    os.environ[VARIABLE] = "0"
    torch.testing.assert_close(step(), expected)
    os.environ[VARIABLE] = "1"
    padding, gradients = step()
    assert not padding.any()
    torch.testing.assert_close(gradients, expected[1])
    del os.environ[VARIABLE]
    # This model ignores the option of TRL's head, and returns logits.
    torch.testing.assert_close(step(fused_lm_head=True), expected)
    assert not any(VARIABLE in line for line in lines)
    for _ in range(2):
        torch.testing.assert_close(step(), expected)
    return sum(VARIABLE in line for line in lines)


@pytest.mark.thorough
def test_a_script_gets_its_padding_and_one_hint_unless_it_has_the_variable(launch):
    tiny()  # imports the library before the fork
    assert launch(own_loop) == [1, 0]


def test_a_wrong_value(monkeypatch):
    monkeypatch.setenv(VARIABLE, "yes")
    with pytest.raises(seqsync.Error, match=f"{VARIABLE} is 'yes'; set it to 1 or 0"):
        _option_variables.skips_padding()


def evaluation(folder):
    torch.manual_seed(0)
    rows = [{"input_ids": torch.randint(3, 90, (length,))} for length in MIXED]
    arguments = transformers.TrainingArguments(folder, **SGD, per_device_eval_batch_size=4)

    def logs(**options):
        trainer = transformers.Trainer(tiny(), arguments, padded, eval_dataset=rows, **options)
        return {key: x for key, x in trainer.evaluate().items() if key.endswith(("loss", "size"))}

    def with_logits():
        return logs(compute_metrics=lambda x: {"size": float(abs(x.predictions).mean())})

    (expected, plain), metrics = with_flops(logs), with_logits()
    set_variable(2)
    actual, split = with_flops(logs)
    assert "eval_loss" in actual and actual == pytest.approx(expected, rel=1e-5)
    assert 0 < split < 0.6 * plain
    assert with_logits() == pytest.approx(metrics, rel=1e-5)


@pytest.mark.daemon_route
@needs("torch", "2.9", "a profile of all threads")
@pytest.mark.thorough
def test_an_evaluation_skips_padding_if_it_needs_only_the_loss(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    tiny()
    launch(evaluation, tmp_path)


class Penalized(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.model = tiny()

    def forward(self, input_ids, attention_mask, labels):
        outputs = self.model(input_ids, attention_mask, labels=labels)
        return {"loss": outputs.loss + outputs.logits.square().mean()}


def add_penalty(module, inputs, outputs):
    if "logits" in getattr(outputs, "keys", list)():
        outputs["loss"] = outputs["loss"] + outputs["logits"].square().mean()


class Relabelling(transformers.Trainer):
    def _prepare_inputs(self, inputs):
        with torch.no_grad():
            likeliest = self.model(**inputs).logits.argmax(-1)
        return inputs | {"labels": likeliest}


def readers_in_a_step(folder, mode):
    """Returns the cases in which a step has skipped its padding."""

    def with_own_step(trainer):
        def training_step(model, inputs, *_):
            (loss := model(**inputs).logits.square().mean()).backward()
            return loss.detach()

        trainer.training_step = training_step

    def hooked(trainer):
        return trainer.model.register_forward_hook(add_penalty)

    def with_hooked_wrapper(trainer):
        wrap = trainer._wrap_model

        def wrap_and_hook(*args, **kwargs):
            wrapper = torch.nn.parallel.DistributedDataParallel(wrap(*args, **kwargs))
            wrapper.register_forward_hook(add_penalty)
            return wrapper

        trainer._wrap_model = wrap_and_hook

    def everywhere(_):
        return torch.nn.modules.module.register_module_forward_hook(add_penalty)

    cases = {
        "stock": {},
        "LoRA": {"build": lambda: peft.get_peft_model(tiny(), lora())},
        "wrapper": {"build": Penalized},
        "hook": {"change": hooked},
        "hook on DDP": {"change": with_hooked_wrapper},
        "global hook": {"change": everywhere},
        "subclass": {"kind": Relabelling},
        "own step": {"change": with_own_step},
        "own loss": {"compute_loss_func": lambda outputs, *_, **__: outputs.logits.square().mean()},
    }

    def train(add, build=tiny, kind=transformers.Trainer, change=lambda _: None, **options):
        torch.manual_seed(0)
        rows = [{"input_ids": torch.randint(3, 90, (length,))} for length in (60, 9, 20, 41)]
        settings = SGD | {"max_steps": 1, "warmup_steps": 0, "per_device_train_batch_size": 4}
        # Or Trainer multiplies a penalty by the number of groups, which `parallelize` changes.
        settings["average_tokens_across_devices"] = False
        arguments = transformers.TrainingArguments(folder, **settings)
        trainer = kind(build(), arguments, padded, rows, **options)
        with change(trainer) or contextlib.nullcontext():
            add(trainer)
            trainer.train()
        adapter = vars(trainer.model).get("_seqsync")
        return weights(trainer.model), adapter and adapter.latest.has_skipped_padding

    expected = {name: train(id, **options)[0] for name, options in cases.items()}
    if mode == "variable":
        set_variable(2)
    skipping = []
    for name, options in cases.items():
        actual, has_skipped = train(id if mode == "variable" else parallelize, **options)
        torch.testing.assert_close(actual, expected[name], msg=lambda x, name=name: f"{name}: {x}")
        skipping += [name] * has_skipped
    return skipping


@pytest.mark.thorough
@pytest.mark.oldest
@pytest.mark.parametrize("mode", ["variable", "parallelize"])
def test_a_trainer_skips_padding_only_if_nothing_can_read_it(launch, tmp_path, mode):
    tiny()
    assert launch(readers_in_a_step, tmp_path, mode) == [["stock", "LoRA"]] * 2


def flattened_batches(folder):
    def train():
        torch.manual_seed(0)
        rows = [{"input_ids": torch.randint(3, 90, (length,)).tolist()} for length in MIXED[:8]]
        arguments = transformers.TrainingArguments(folder, **SGD | FOUR_SAMPLES)
        collator = transformers.DataCollatorWithFlattening()
        trainer = transformers.Trainer(tiny(), arguments, collator, rows, rows)
        trainer.train()
        return weights(trainer.model), trainer.evaluate()["eval_loss"]

    expected = train()
    set_variable(2)
    torch.testing.assert_close(train(), expected, rtol=1e-4, atol=1e-5)


@needs("transformers", "5.0", "a Trainer that turns the KV cache off")
@pytest.mark.prerelease
def test_a_trainer_may_pack_its_documents(launch, tmp_path):
    launch(flattened_batches, tmp_path)


def texts(dataset):
    return dataset(text=MIXED)


def pairs(dataset):
    return dataset(prompt=[10] * len(MIXED), chosen=MIXED, rejected=MIXED[::-1])


TRAINERS = {
    "SFT": case("SFT", texts, FOUR_SAMPLES | {"max_steps": 4}),
    "SFT, LoRA": case("SFT", texts, FOUR_SAMPLES | EVALUATING, peft_config=lora),
    "DPO": case("DPO", pairs, FOUR_SAMPLES, ref_model=other_model),
}


def share_of_flops(name, folder):
    if name == "SFT, LoRA":  # the head selects the tokens with labels first, as on GPUs
        importlib.import_module("trl.trainer.utils")._use_triton = lambda device: True
    expected, plain = with_flops(TRAINERS[name], folder)
    set_variable(2)
    actual, split = with_flops(TRAINERS[name], folder)
    assert_same({name: actual}, {name: expected})
    return split / plain


@pytest.mark.cases(prerelease=["SFT", "SFT, LoRA"])
@needs("trl", "1.20", "the fused head")
@pytest.mark.thorough
@pytest.mark.parametrize("name", TRAINERS)
def test_trl_has_the_same_logs_with_fewer_flops(launch, tmp_path, name):
    for kind in ("sft", "dpo"):
        importlib.import_module(f"trl.trainer.{kind}_trainer")
    share, _ = launch(share_of_flops, name, tmp_path)
    assert share < 0.6


def fused_head_with_sharded_weights():
    """Outside a trainer, this head has no rule, and so reads the padding."""
    from trl.trainer.utils import add_fused_lm_head

    def step(length=60):
        model = tiny()
        add_fused_lm_head(model)
        for module in (*model.model.layers, model):
            fully_shard(module)
        for lengths in ((60, 60), (60, length if dist.get_rank() else 10)):
            output = model(**batch(*lengths), use_cache=False, fused_lm_head=True)
            output.log_probs.mean().backward()
        return [p.grad.full_tensor() for p in model.parameters() if p.grad is not None]

    expected, all_padded = step(), step(length=10)
    set_variable(2)
    torch.testing.assert_close(step(), expected, atol=1e-4, rtol=1e-4)
    if dist.get_world_size() > 2:
        os.environ[VARIABLE] = "1"
        torch.testing.assert_close(step(length=10), all_padded, atol=1e-4, rtol=1e-4)


@pytest.mark.cases(prerelease=["4"])
@needs("trl", "1.20", "the fused head")
@pytest.mark.thorough
@pytest.mark.parametrize("workers", [2, 4])
def test_no_group_starts_again_alone_under_fsdp(launch, workers):
    importlib.import_module("trl.trainer.utils")
    launch(fused_head_with_sharded_weights, workers=workers)


def trainer_with_sharded_weights(folder):
    def step(padded_ranks, mesh=None):
        model = tiny(num_hidden_layers=3)
        model.model.layers[1].mlp.act_fn = torch.nn.Softmax(1)  # library code that reads padding
        trainer = transformers.Trainer(model, transformers.TrainingArguments(folder, **SGD))
        # seqsync finds a trainer at its first use, and `train` has no FSDP on CPUs.
        trainer.evaluate([{name: x[0] for name, x in batch(8).items()}])
        trainer.current_gradient_accumulation_steps = 1
        for module in (*model.model.layers, model):
            fully_shard(module, mesh=mesh)
        for _ in range(2):
            trainer.training_step(model, batch(60, 5 if dist.get_rank() in padded_ranks else 60))
        return [p.grad.full_tensor() for p in model.parameters()]

    within_groups = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    restarting = (range(4),), ([0], within_groups)
    expected = [step(*options) for options in restarting]
    set_variable(2)
    torch.testing.assert_close([step(*options) for options in restarting], expected)
    # The other group waits for weights until the processes of the first have ended.
    with pytest.raises((seqsync.Error, RuntimeError)) as error:
        step([0])
    return str(error.value)


@needs("torch", "2.6", "FSDP2 on CPUs")
@pytest.mark.thorough
def test_under_fsdp_the_groups_of_a_trainer_start_again_together_or_raise(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    tiny()
    errors = launch(trainer_with_sharded_weights, tmp_path, workers=4)
    assert all(f"set {VARIABLE}=0" in text for text in errors[:2])
