"""Fine-tunes a language model on long documents with TRL and LoRA. Needs `pip install trl peft`.

torchrun --nproc-per-node 2 sft.py                both workers split each document
torchrun --nproc-per-node 4 sft.py --cp-size 2    two groups of two workers
"""

import argparse
from pydoc_data.topics import topics

import torch
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import seqsync.torch

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument("--tokens", type=int, default=2048, help="of a document, at most")
parser.add_argument("--steps", type=int, default=6, help="one document for each group")
parser.add_argument("--cp-size", type=int, help="workers that share a document (default: all)")
parser.add_argument("--out", default="out/sft", help="the folder for the adapter and the log")
args = parser.parse_args()

documents = sorted(topics.values(), key=len)[-16:]  # of the reference that Python ships
torch.manual_seed(0)
trainer = SFTTrainer(
    args.model,
    SFTConfig(
        args.out,
        max_length=args.tokens,
        max_steps=args.steps,
        per_device_train_batch_size=1,
        learning_rate=1e-3,
        logging_steps=1,
        report_to="none",
        ddp_find_unused_parameters=False,
        use_cpu=not torch.cuda.is_available(),
        bf16=torch.cuda.is_available(),
    ),
    train_dataset=Dataset.from_dict({"text": documents}),
    peft_config=LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
)
seqsync.torch.parallelize(trainer, cp_size=args.cp_size)  # the added line
trainer.train()
trainer.save_model()
trainer.save_state()
