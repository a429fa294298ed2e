"""Fine-tunes a language model with the Trainer of transformers. It knows nothing of seqsync.

export PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True
torchrun --nproc-per-node 2 stock_trainer.py
seqsync-compare --split 2 -- torchrun --nproc-per-node 2 stock_trainer.py

Each step has one long document and one short one, so that a rank gets one each.
"""

import argparse
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--tokens", type=int, default=2560, help="of the long document, at most")
parser.add_argument("--steps", type=int, default=10)
parser.add_argument("--out", default="out/trainer")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
samples = []
for topic, length in ("specialnames", args.tokens), ("while", args.tokens // 20):
    text = topics[topic]  # of the reference that Python ships
    ids = tokenizer(text, truncation=True, max_length=length).input_ids
    samples.append({"input_ids": ids, "labels": ids})

Trainer(
    AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32),
    TrainingArguments(
        args.out,
        max_steps=args.steps,
        per_device_train_batch_size=1,
        optim="adafactor",
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        ddp_find_unused_parameters=False,
        use_cpu=not torch.cuda.is_available(),
    ),
    train_dataset=samples,
).train()
