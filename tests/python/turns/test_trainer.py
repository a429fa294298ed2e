"""Trainers of transformers and TRL have the same run with SEQSYNC_SPLIT as without it."""

import copy
import functools
import importlib
import os
import warnings

import pytest
import torch.distributed as dist
import transformers
from test_integrations import (
    LENGTHS,
    SGD,
    Sample,
    accuracy,
    assert_same,
    lora,
    padded,
    samples,
    trl_parts,
    weights,
)
from test_zero_3 import configuration, gathered
from tiny_models import tiny
from versions import has

import seqsync.torch
from turns.support import launch as launch
from turns.support import set_variable
from turns.support import with_deepspeed as with_deepspeed

pytestmark = pytest.mark.slow
EVALUATING = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 2}


def trained(trainer, **options):
    start = weights(trainer.model)
    trainer.train(**options)
    for model in (trainer.model, getattr(trainer, "ref_model", None)):
        if model is not None and "SEQSYNC_SPLIT" in os.environ:
            assert seqsync.torch.explain(model).split_calls > 0
    with gathered(trainer.model) if trainer.is_deepspeed_enabled else warnings.catch_warnings():
        return trainer.state.log_history, weights(trainer.model) - start


def _compare(cases, folder):
    expected = cases(folder)
    lines = set_variable(2)
    warnings.simplefilter("error", seqsync.SeqsyncWarning)
    assert_same(cases(folder), expected)
    return lines


def with_trainer(folder):
    def new(**options):
        arguments = transformers.TrainingArguments(folder, **SGD | EVALUATING | options)
        return transformers.Trainer(
            tiny(), arguments, padded, samples(), samples()[:7],
            compute_metrics=accuracy, callbacks=[Sample()],
        )  # fmt: skip

    # 7 batches for each rank make a short last step.
    epoch = {"max_steps": -1, "num_train_epochs": 1, "gradient_accumulation_steps": 3}
    results = {"epoch": trained(new(**epoch, average_tokens_across_devices=False))}
    if not has("torch", "2.6"):  # before which transformers refuses to load an optimizer
        return results
    checkpoint = folder / "checkpoint-2"  # the run with the variable resumes that of the plain one
    if not checkpoint.exists():
        trained(new(save_strategy="steps", save_steps=2))
    results["resumed"] = trained(trainer := new(), resume_from_checkpoint=str(checkpoint))
    # A script may pass `ignore_keys` by position.
    _, logits, _ = trainer.prediction_step(trainer.model, padded(samples()[:2]), False, [])
    assert len(logits[0] if isinstance(logits, tuple) else logits) == 2
    return results


@pytest.mark.oldest
def test_trainer(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    (line,) = launch(_compare, with_trainer, tmp_path)[0]
    assert "splits LlamaForCausalLM over groups of 2 ranks; each step of Trainer" in line


def with_count_of_tokens(folder):
    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **options):
            """Counts as axolotl 0.19 does."""
            count = (inputs["labels"] != -100).sum()
            dist.all_reduce(count)
            before = getattr(self.state, "tokens", {"trainable": 0})
            self.state.tokens = {"trainable": before["trainable"] + count}
            return super().compute_loss(model, inputs, **options)

        compute_loss.__module__ = "axolotl.core.trainers.base"

        def log(self, logs, *args):
            super().log(logs | {"tokens": int(self.state.tokens["trainable"])}, *args)

    arguments = transformers.TrainingArguments(folder, **SGD | {"max_steps": 2})
    return {"axolotl": trained(Trainer(tiny(), arguments, padded, samples()))}


def test_axolotl_counts_each_token_once(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(_compare, with_count_of_tokens, tmp_path)


def with_trl(folder):
    import trl

    tokenizer, dataset = trl_parts()
    common = SGD | EVALUATING | {"max_steps": 2, "ddp_find_unused_parameters": False}
    texts = dataset(text=LENGTHS)
    sft = trl.SFTTrainer(
        tiny(), trl.SFTConfig(folder, **common), train_dataset=texts, eval_dataset=texts,
        processing_class=tokenizer, peft_config=lora(),
    )  # fmt: skip
    results = {"SFT": trained(sft)}
    pairs = dataset(prompt=LENGTHS[:12], chosen=LENGTHS[1:], rejected=LENGTHS[:0:-1])
    dpo = trl.DPOTrainer(
        tiny(), tiny(initializer_range=0.05), trl.DPOConfig(folder, **common), train_dataset=pairs,
        eval_dataset=pairs, processing_class=tokenizer,
    )  # fmt: skip
    results["DPO"] = trained(dpo)
    sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": 2}
    sizes |= {"num_generations": 4, "max_completion_length": 20, "scale_rewards": "batch"}
    grpo = trl.GRPOTrainer(
        tiny(), lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids],
        trl.GRPOConfig(folder, **SGD | sizes), train_dataset=dataset(prompt=LENGTHS),
        processing_class=tokenizer,
    )  # fmt: skip
    results["GRPO"] = trained(grpo)
    # TRL averages its other metrics over each turn's tokens, and not over those of all ranks.
    exact = "loss", "eval_loss", "grad_norm", "learning_rate", "num_tokens", "reward"
    return {
        name: ([{key: log[key] for key in exact if key in log} for log in logs], change)
        for name, (logs, change) in results.items()
    }


@pytest.mark.thorough
def test_trl(launch, tmp_path):
    for kind in ("sft", "dpo", "grpo"):
        importlib.import_module(f"trl.trainer.{kind}_trainer")
    launch(_compare, with_trl, tmp_path)


initial_model = functools.cache(tiny)  # after a run, transformers would build it under zero.Init


def with_zero_3(folder):
    config = configuration() | {"gradient_accumulation_steps": "auto"}
    options = SGD | EVALUATING | {"max_steps": 2, "max_grad_norm": 0}
    model = copy.deepcopy(initial_model())
    arguments = transformers.TrainingArguments(folder, deepspeed=config, **options)
    return {"ZeRO-3": trained(transformers.Trainer(model, arguments, padded, samples(), samples()))}


@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_trainer_with_zero_3(launch, with_deepspeed, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(_compare, with_zero_3, tmp_path)
