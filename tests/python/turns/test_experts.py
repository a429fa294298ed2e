"""Trainer on a mixture of experts that transformers has loaded with `ep_size`.

With groups, the run is that of one process for each group and a plain model. With SEQSYNC_SPLIT, it
is the run without the variable.
"""

import importlib

import pytest
import test_variable
import torch
import torch.distributed as dist
import transformers
from test_integrations import SGD, accuracy, assert_same, padded, samples
from test_integrations import launch as launch
from tiny_models import tiny
from versions import needs

import seqsync.torch
from turns import support

pytestmark = [
    pytest.mark.slow,
    pytest.mark.thorough,
    needs("transformers", "5.27", "expert parallelism"),
]
OPTIONS = SGD | {"max_grad_norm": 0.3, "gradient_accumulation_steps": 2}
OPTIONS |= {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2}
OPTIONS |= {"eval_strategy": "steps", "eval_steps": 2}
OPTIONS |= {"save_strategy": "steps", "save_steps": 3, "save_only_model": True}


@pytest.fixture
def pretrained(tmp_path):
    importlib.import_module("peft")
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    router = {"output_router_logits": True, "router_aux_loss_coef": 0.1}
    tiny("qwen3_moe", use_cache=False, **experts, **router).save_pretrained(tmp_path / "model")
    return tmp_path / "model"


def loaded(path, sharding, **options):
    config = transformers.distributed.DistributedConfig(**sharding) if sharding else None
    options |= {"distributed_config": config, "experts_implementation": "grouped_mm"}
    options["use_kernels"] = False  # which would be fetched from the Hub
    return transformers.AutoModelForCausalLM.from_pretrained(path, **options).train()


def with_lora(model):
    import peft

    config = peft.LoraConfig(target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, config)
    generator = torch.Generator().manual_seed(0)
    for p in model.parameters():
        if p.requires_grad:
            p.detach().copy_(torch.randn(p.shape, generator=generator) / 4)
    return model


def weights(model):
    trained = (p.detach() for p in model.parameters() if p.requires_grad)
    wholes = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in trained)
    return torch.cat([p.flatten() for p in wholes])


def new_trainer(folder, model, **options):
    arguments = transformers.TrainingArguments(folder, **OPTIONS | options)
    return transformers.Trainer(
        model,
        arguments,
        padded,
        samples(),
        samples()[:7],
        compute_metrics=accuracy,
        preprocess_logits_for_metrics=lambda outputs, _: outputs[1],  # after the router's loss
    )


def trained(trainer, added, is_split):
    """The logs, and the change of the weights."""
    start = weights(trainer.model)
    added(trainer)
    trainer.train()
    if is_split:
        assert seqsync.torch.explain(trainer.model).split_share > 0.9
    logs = trainer.state.log_history
    assert logs[0]["grad_norm"] > trainer.args.max_grad_norm, "nothing is clipped"
    return logs, (weights(trainer.model) - start).cpu().numpy()


def two_runs(folder, pretrained, sharding, added, is_split):
    """The second starts from the checkpoint of the first, as Trainer cannot resume such a model."""
    first = new_trainer(folder, loaded(pretrained, sharding))
    results = {"first": trained(first, added, is_split)}
    if dist.is_initialized():
        dist.barrier()
    model = loaded(folder / "checkpoint-3", sharding)
    assert weights(model).equal(weights(first.model))
    second = new_trainer(folder / "second", model, gradient_checkpointing=True, max_steps=2)
    return results | {"second": trained(second, added, is_split)}


def in_plain_processes(launch, pretrained, count):
    return launch(lambda folder, added: two_runs(folder, pretrained, None, added, False), count)


@pytest.mark.parametrize(
    "cp_size, sharding",
    [
        (2, {"fsdp_size": 2, "ep_size": 2}),
        (2, {"fsdp_size": 4, "ep_size": 4}),
        (4, {"dp_replicate_size": 2, "fsdp_size": 2, "ep_size": 2}),
    ],
)
def test_the_added_line(launch, pretrained, cp_size, sharding):
    def run(folder, added):
        return two_runs(folder, pretrained, sharding, added, True)

    workers = sharding["fsdp_size"] * sharding.get("dp_replicate_size", 1)
    expected = in_plain_processes(launch, pretrained, workers // cp_size)
    assert_same(launch(run, workers, cp_size), expected)


def test_seqsync_cp_size(launch, pretrained):
    def run(folder, added):
        test_variable.set_variable("2")
        return two_runs(folder, pretrained, {"fsdp_size": 4, "ep_size": 2}, added, True)

    assert_same(launch(run, 4), in_plain_processes(launch, pretrained, 2))


def test_seqsync_split(launch, pretrained):
    def run(folder, added):
        sharding = {"fsdp_size": 4, "ep_size": 4}
        expected = two_runs(folder / "plain", pretrained, sharding, added, False)
        support.set_variable(2)
        assert_same(two_runs(folder, pretrained, sharding, added, True), expected)

    launch(run, 4)


def lora_run(folder, pretrained, sharding, added, is_split, **options):
    """Trainer averages the gradients of weights that were added after loading, in hooks."""
    model = with_lora(loaded(pretrained, sharding))
    options |= {"max_grad_norm": 0.01, "per_device_train_batch_size": 1}
    trainer = new_trainer(folder, model, **options)
    trainer.train_dataset[3] = {name: x[:3] for name, x in samples()[3].items()}  # is not split
    return {"LoRA": trained(trainer, added, is_split)}


def test_lora(launch, pretrained):
    def run(folder, added):
        return lora_run(folder, pretrained, {"fsdp_size": 4, "ep_size": 4}, added, True)

    def in_turns(folder, added):
        sharding = {"fsdp_size": 2, "ep_size": 2}
        support.set_variable(2)
        return lora_run(folder, pretrained, sharding, added, True)

    expected = launch(lambda folder, added: lora_run(folder, pretrained, None, added, False), 2)
    assert_same(launch(in_turns, 2), expected)
    assert_same(launch(run, 4, 2), expected)
