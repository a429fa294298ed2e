"""Writes a small random Llama, its tokenizer and random data to the current folder."""

import json
import random
from pathlib import Path

import peft
import tokenizers
import torch
import transformers

WORDS = [f"w{number}" for number in range(2045)]
SHORT_SAMPLES = 96
LONG_SAMPLES = 21  # The last step of an epoch is then short.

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
        max_position_embeddings=4096,
    )
    torch.manual_seed(0)
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(folder / "model")
    lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear")
    peft.get_peft_model(model, lora).save_pretrained(folder / "adapter")


def write_data(folder):
    generator = random.Random(0)
    frequencies = [1 / (index + 1) for index in range(len(WORDS))]  # something to learn

    def text(longest):
        return " ".join(generator.choices(WORDS, frequencies, k=generator.randint(50, longest)))

    def sample(longest):
        return {name: text(longest) for name in ("instruction", "output", "rejected")}

    columns = {"prompt": "instruction", "query": None}
    answers = {"columns": columns | {"response": "output"}}
    pairs = {"columns": columns | {"chosen": "output", "rejected": "rejected"}, "ranking": True}
    datasets = {}  # for LLaMA-Factory
    for name, count, longest in ("short", SHORT_SAMPLES, 300), ("long", LONG_SAMPLES, 1500):
        samples = [sample(longest) for _ in range(count)]
        (folder / f"{name}.json").write_text(json.dumps(samples))
        datasets[f"{name}-answers"] = answers | {"file_name": f"{name}.json"}
        datasets[f"{name}-pairs"] = pairs | {"file_name": f"{name}.json"}
    (folder / "dataset_info.json").write_text(json.dumps(datasets))


if __name__ == "__main__":
    write_model(Path())
    write_data(Path())
    Path("zero-3.json").write_text(json.dumps(ZERO_3, indent=1))
