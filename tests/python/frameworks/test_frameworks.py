"""Trainer, TRL, PEFT, Lightning and DeepSpeed give the numbers of one process, or say why not.

All train with SGD and without clipping, which would hide a wrong scale.
"""

import copy
import importlib
import os
import sys

import pytest
import torch
import transformers
from support.frameworks.words import PLAIN_SGD, phrases, weights, word_tokenizer
from support.groups import gloo
from support.parity import assert_close, assert_same_gradients, pair
from support.processes import Place
from support.tiny_models import text, tiny
from support.versions import needs

import seqsync.torch
from seqsync.torch import rank

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("frameworks")]


@pytest.fixture
def launched(ranks, tmp_path, monkeypatch):
    """Imports `modules` once, and runs `function(folder)` on two ranks with a Gloo group."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")

    def main(function):
        local = {"LOCAL_RANK": os.environ["RANK"], "LOCAL_WORLD_SIZE": "2"}
        os.environ.update(local, MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
        gloo(tmp_path)
        function(tmp_path)

    def run(function, *modules):
        for name in modules:
            importlib.import_module(name)
        ranks(main, function)

    return run


def assert_same_training(train):
    """`train(change)` returns a trainer that has trained `change(model)`. The reference is the same
    trainer without seqsync, since its batches and loss scaling are its own."""
    plain = train(lambda model: model)
    split = train(lambda model: seqsync.torch.parallelize(model, per_rank_batches=True))
    start = weights(tiny())
    assert_close(weights(split.model) - start, weights(plain.model) - start, 1e-4)
    for ours, theirs in zip(split.state.log_history, plain.state.log_history, strict=True):
        for key in ours.keys() & {"loss", "eval_loss"}:
            assert ours[key] == pytest.approx(theirs[key], rel=1e-5, abs=1e-6)  # GRPO's is near 0


def trainer(folder):
    torch.manual_seed(1)
    data = [{name: x[0] for name, x in text(1, n).items()} for n in (30, 9, 17, 40, 5, 22, 13, 8)]
    for options in ({"gradient_accumulation_steps": 2}, {"average_tokens_across_devices": False}):

        def train(change, options=options):
            arguments = transformers.TrainingArguments(
                folder, per_device_train_batch_size=1, per_device_eval_batch_size=1, max_steps=2,
                **PLAIN_SGD, **options,
            )  # fmt: skip
            trainer = transformers.Trainer(change(tiny()), arguments, train_dataset=data)
            trainer.train()
            trainer.evaluate(data)
            return trainer

        assert_same_training(train)


@pytest.mark.prerelease
def test_trainer_with_a_batch_for_each_rank(launched):
    launched(trainer, "transformers.trainer")


def compiling_trainer(folder):
    torch.manual_seed(1)
    data = [{name: x[0] for name, x in text(1, 30).items()} for _ in range(4)]
    options = PLAIN_SGD | {"per_device_train_batch_size": 1, "max_steps": 2}
    models = tiny(use_cache=False), seqsync.torch.parallelize(tiny(), per_rank_batches=True)
    for model, backend in zip(models, (None, "eager"), strict=True):
        arguments = transformers.TrainingArguments(folder, torch_compile_backend=backend, **options)
        transformers.Trainer(model, arguments, train_dataset=data).train()
    plain, split = models
    start = weights(tiny())
    assert_close(weights(split) - start, weights(plain) - start, 1e-4)
    assert [x.stretches for x in seqsync.torch.explain(split).compiled] == [2]


@pytest.mark.prerelease
@needs("torch", "2.16", "compiling a split model")
def test_trainer_with_torch_compile(launched):
    launched(compiling_trainer, "transformers.trainer")


def with_accelerate(folder):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, mixed_precision="bf16")
    torch.manual_seed(0)
    reference, batches = tiny(initializer_range=0.3), (text(1, 40), text(1, 3))
    count = sum(batch["labels"][:, 1:].numel() for batch in batches)
    own = [reference(**batch, num_items_in_batch=count).loss.item() for batch in batches]
    model = seqsync.torch.parallelize(copy.deepcopy(reference), per_rank_batches=True)
    loss = model(**batches[rank()], num_items_in_batch=count).loss  # still a bare loop
    assert loss.item() == pytest.approx(sum(own), rel=1e-5)
    model = seqsync.torch.parallelize(accelerator.prepare(reference), per_rank_batches=True)
    losses = [model(**batches[rank()], **x).loss for x in ({}, {"num_items_in_batch": count})]
    assert [x.item() for x in losses] == pytest.approx([sum(own), own[rank()]], rel=2**-6)
    assert len({x.item() for x in accelerator.gather(losses[0].detach())}) == 1


def test_accelerate_changes_the_loss_only_of_a_prepared_model_with_a_count(launched):
    launched(with_accelerate, "accelerate")


def with_trl(folder):
    import datasets
    import trl
    from trl.trainer.sft_trainer import DataCollatorForLanguageModeling
    from trl.trainer.utils import add_fused_lm_head

    collator = DataCollatorForLanguageModeling(pad_token_id=0, padding_free=True)
    batch = collator([{"input_ids": [5, 6, 7] * 5}, {"input_ids": [8, 9] * 4}])
    model, reference = pair(tiny())
    assert_close(model(**batch).loss, reference(**batch, use_cache=False).loss)

    add_fused_lm_head(model := tiny())
    add_fused_lm_head(reference)
    seqsync.torch.parallelize(model, per_rank_batches=True)
    batch = text(1, 20 + 10 * rank(), right=(0,)) | {"fused_lm_head": True}
    assert_close(model(**batch).log_probs, reference(**batch).log_probs)

    tokenizer = word_tokenizer()
    pairs = {"prompt": phrases(3, 9, 5, 14), "chosen": phrases(11, 2, 7, 4)}
    pairs = datasets.Dataset.from_dict(pairs | {"rejected": phrases(6, 8, 19, 3)})
    texts = datasets.Dataset.from_dict({"text": phrases(30, 9, 17, 40)})
    options = {"per_device_train_batch_size": 1, "max_steps": 2, **PLAIN_SGD}

    def dpo(change):
        trainer = trl.DPOTrainer(
            tiny(), tiny(), trl.DPOConfig(folder, **options), train_dataset=pairs,
            processing_class=tokenizer,
        )  # fmt: skip
        change(trainer.model)
        trainer.train()
        return trainer

    def sft(change):
        arguments = trl.SFTConfig(folder, **options)
        trainer = trl.SFTTrainer(
            change(tiny()), arguments, train_dataset=texts, processing_class=tokenizer
        )
        trainer.train()
        return trainer

    def grpo(change):
        sizes = {"per_device_train_batch_size": 2, "num_generations": 2, "max_completion_length": 9}
        trainer = trl.GRPOTrainer(
            tiny(), lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids],
            trl.GRPOConfig(folder, **options | sizes),
            train_dataset=pairs.select_columns("prompt"), processing_class=tokenizer,
        )  # fmt: skip
        change(trainer.model)
        trainer.train()
        return trainer

    assert_same_training(dpo)
    assert_same_training(grpo)
    assert_same_training(sft)


@pytest.mark.prerelease
def test_trl(launched):
    launched(with_trl, *(f"trl.trainer.{kind}_trainer" for kind in ("dpo", "grpo", "sft")))


def with_peft(folder):
    import peft

    batches = text(1, 24), text(1, 24)
    torch.manual_seed(0)
    for kind in peft.PromptTuningConfig, peft.PrefixTuningConfig:
        for outermost in (True, False):
            config = kind(task_type="CAUSAL_LM", num_virtual_tokens=4)
            reference = peft.get_peft_model(tiny(), config)
            model = copy.deepcopy(reference)
            seqsync.torch.parallelize(
                model if outermost else model.base_model, per_rank_batches=True
            )
            model(batches[rank()]["input_ids"]).logits.square().mean().backward()
            sum(reference(b["input_ids"]).logits.square().mean() / 2 for b in batches).backward()
            assert_same_gradients(model, reference)


@pytest.mark.prerelease
def test_prompt_and_prefix_tuning_with_a_batch_for_each_rank(launched):
    launched(with_peft, "peft")


def zero(folder):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile

    def engine(model):
        zero = {"stage": 2, "reduce_bucket_size": 5000}
        config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
        config |= {"zero_allow_untested_optimizer": True, "gradient_clipping": 0}
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    for average in (False, True):
        model, reference = pair(tiny(), average_gradients=average)
        start, optimizer = weights(model), torch.optim.SGD(reference.parameters(), 0.5)
        split = engine(model)
        for _ in range(4):
            batch = text(1, 30)
            split.backward(split(**batch).loss)
            split.step()
            reference(**batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        assert_close(weights(model) - start, weights(reference) - start, 1e-4)


@pytest.mark.prerelease
def test_zero_2_averages(launched):
    launched(zero, "deepspeed")


LIGHTNING = """
    import lightning, torch, transformers, seqsync.torch

    class Module(lightning.LightningModule):
        def training_step(self, ids):
            return self.model(ids, labels=ids).loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    sizes = dict(vocab_size=8, hidden_size=8, intermediate_size=8, num_attention_heads=2)
    config = transformers.LlamaConfig(num_hidden_layers=1, **sizes)
    module.model = seqsync.torch.parallelize(transformers.LlamaForCausalLM(config))
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_steps=1, barebones=True)
    trainer.fit(module, torch.utils.data.DataLoader(torch.ones(2, 20, dtype=torch.int64)))
"""


@pytest.mark.prerelease
def test_lightning_starting_its_own_processes_is_an_error_of_the_launch():
    place = Place()
    try:
        process = place.start(sys.executable, place.script(LIGHTNING))
        errors = process.communicate(timeout=180)[1].decode()
        assert process.returncode != 0
        assert "seqsync.errors.Error: seqsync was set up with a world size of 1" in errors, errors
    finally:
        place.close()
