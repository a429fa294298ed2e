"""Trainer on a mixture of experts that transformers has loaded with `ep_size`."""

import importlib

import pytest
import torch
import transformers

import seqsync.torch
from support.frameworks.trainers import SGD, accuracy, padded, samples
from support.tiny_models import tiny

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


def lora_run(folder, pretrained, sharding, added, is_split, **options):
    """Trainer averages the gradients of weights that were added after loading, in hooks."""
    model = with_lora(loaded(pretrained, sharding))
    options |= {"max_grad_norm": 0.01, "per_device_train_batch_size": 1}
    trainer = new_trainer(folder, model, **options)
    trainer.train_dataset[3] = {name: x[:3] for name, x in samples()[3].items()}  # is not split
    return {"LoRA": trained(trainer, added, is_split)}
