"""A small Llama with random weights, its tokenizer, random data, and LLaMA-Factory's settings."""

import json
import random

import peft
import tokenizers
import torch
import transformers

WORDS = [f"w{number}" for number in range(2045)]
SAMPLES = 96

COMMON = {
    "model_name_or_path": "model",
    "dataset_dir": ".",
    "template": "default",
    "cutoff_len": 1024,
    "finetuning_type": "full",
    "do_train": True,
    "max_steps": 4,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    # Adam and clipping would hide a wrong scale of the gradients.
    "optim": "sgd",
    "max_grad_norm": 0,
    "logging_steps": 1,
    "val_size": 3,
    "per_device_eval_batch_size": 2,
    "eval_strategy": "steps",
    "eval_steps": 3,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
}
SFT = COMMON | {"stage": "sft", "dataset": "answers", "learning_rate": 0.5}
DPO = COMMON | {"stage": "dpo", "dataset": "pairs", "learning_rate": 0.01}
CASES = {
    "sft": SFT,
    "packing": SFT | {"packing": True},
    "neat-packing": SFT | {"neat_packing": True},
    "dpo": DPO,
    # ZeRO-3 draws other random numbers than one process, so all runs start from a saved adapter.
    "dpo-lora": DPO | {"finetuning_type": "lora", "adapter_name_or_path": "adapter"},
}

ZERO_3 = {
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "zero_allow_untested_optimizer": True,
    "bf16": {"enabled": "auto"},
    "zero_optimization": {
        "stage": 3,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "stage3_max_reuse_distance": 0,  # Otherwise so small a model would stay gathered.
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}


def write_model(folder):
    special = {"unk_token": "<unk>", "pad_token": "<pad>", "eos_token": "</s>"}
    vocabulary = {word: index for index, word in enumerate([*special.values(), *WORDS])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special)
    tokenizer.save_pretrained(folder / "model")

    config = transformers.LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
    )
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(folder / "model")
    lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
    peft.get_peft_model(model, lora).save_pretrained(folder / "adapter")


def write_data(folder):
    generator = random.Random(0)
    frequencies = [1 / (index + 1) for index in range(len(WORDS))]  # something to learn

    def text():
        return " ".join(generator.choices(WORDS, frequencies, k=generator.randint(50, 300)))

    samples = [{"prompt": text(), "good": text(), "bad": text()} for _ in range(SAMPLES)]
    prompt = {"prompt": "prompt", "query": None}
    datasets = {
        "answers": {"file_name": "samples.json", "columns": prompt | {"response": "good"}},
        "pairs": {
            "file_name": "samples.json",
            "ranking": True,
            "columns": prompt | {"chosen": "good", "rejected": "bad"},
        },
    }
    (folder / "samples.json").write_text(json.dumps(samples))
    (folder / "dataset_info.json").write_text(json.dumps(datasets))


def write(folder):
    write_model(folder)
    write_data(folder)
    (folder / "zero-3.json").write_text(json.dumps(ZERO_3, indent=1))
