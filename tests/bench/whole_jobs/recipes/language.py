"""Qwen3-8B, the arguments of its trainers, and stand-ins for its tokenizer and for documents."""

import tokenizers
import torch
import transformers
from peft import LoraConfig

from whole_jobs.recipes import common

SIZES = {
    "vocab_size": 151936,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 2**21,
}
DRAWN_VALIDATION_BATCHES = 4
TRAINING = {
    "output_dir": "out",
    "bf16": True,
    "gradient_checkpointing": True,
    "per_device_train_batch_size": 1,
    "per_device_eval_batch_size": 1,
    "eval_strategy": "steps",
    "save_strategy": "no",
    "logging_steps": 1,
    "report_to": "none",
    "disable_tqdm": True,
    "ddp_find_unused_parameters": False,
}


class Phases(transformers.TrainerCallback):
    def on_train_begin(self, *_, model, **__):
        common.log.watch(model)
        common.log.end_phase("load")

    def on_step_end(self, _arguments, state, *_, **__):
        common.log.end_phase(f"step {state.global_step}")

    def on_evaluate(self, *_, **__):
        common.log.end_phase("validate")


def training(options):
    return TRAINING | {"max_steps": options.steps, "eval_steps": common.validation_steps(options)}


def datasets(options, of_lengths):
    """Returns a trainer's arguments for its samples, which the function `of_lengths` makes."""
    batches = 1 if options.seed is None else DRAWN_VALIDATION_BATCHES
    return {
        "train_dataset": of_lengths(common.lengths(options, common.ranks() * options.steps)),
        "eval_dataset": of_lengths(common.lengths(options, common.ranks() * batches, True)),
    }


def qwen(layers):
    config = transformers.Qwen3Config(num_hidden_layers=layers, use_cache=False, **SIZES)
    with common.on_gpu():
        return transformers.Qwen3ForCausalLM(config)


def tokenizer():
    words = tokenizers.models.WordLevel({"<pad>": 0, "<eos>": 1, "<unk>": 2}, unk_token="<unk>")
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words),
        pad_token="<pad>",
        eos_token="<eos>",
        unk_token="<unk>",
    )


def document(tokens):
    return torch.randint(3, 150000, (tokens,))


def lora(targets="all-linear"):
    return LoraConfig(r=8, lora_dropout=0.05, target_modules=targets, task_type="CAUSAL_LM")
