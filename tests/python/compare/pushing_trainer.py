"""Trains a tiny Llama with a stock Trainer, which pushes each checkpoint to the Hub.

pushing_trainer.py TRACKER ...
"""

import sys

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

torch.manual_seed(0)
SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "vocab_size": 32}
model = LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **SIZES))
samples = [{"input_ids": x, "labels": x} for x in torch.randint(32, (6, 16))]
arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=1,
    num_train_epochs=1,
    learning_rate=1e-3,
    logging_steps=1,
    save_steps=1,
    use_cpu=True,
    push_to_hub=True,
    hub_strategy="checkpoint",
    report_to=sys.argv[1:],
)
trainer = Trainer(model, arguments, train_dataset=samples)
trainer.train()
trainer.push_to_hub()
