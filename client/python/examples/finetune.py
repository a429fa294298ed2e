"""Fine-tunes a language model on long documents, each of them split over all workers.

python finetune.py                                one process
torchrun --nproc-per-node 2 finetune.py           two workers
seqctl run -n 2 -w 3 -- python finetune.py        three workers on two daemons
"""

import argparse
import json
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from tqdm import tqdm
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils.logging import disable_progress_bar

import seqsync.torch

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
parser.add_argument(
    "--text",
    type=Path,
    help="documents: text with empty lines between them, or JSON Lines or CSV with a field text "
    "(default: the reference that Python ships)",
)
parser.add_argument("--tokens", type=int, default=2048, help="of a document, at most")
parser.add_argument("--steps", type=int, default=6, help="one document each")
parser.add_argument("--lr", type=float, default=5e-5)
parser.add_argument("--losses", type=Path, help="write the loss of each step to this JSON file")
parser.add_argument("--save", type=Path, help="write the model to this folder")
parser.add_argument("--unsplit", action="store_true", help="plain PyTorch, for comparison")
args = parser.parse_args()
if args.tokens < 2 or args.steps < 1:
    parser.error("--tokens must be at least 2 and --steps at least 1")

texts = list(topics.values())
if args.text:
    import media  # beside this file

    try:
        texts = media.read_documents(args.text)
    except media.InputError as error:
        parser.error(str(error))

disable_progress_bar()
tokenizer = AutoTokenizer.from_pretrained(args.model)
encoded = [tokenizer(text, truncation=True, max_length=args.tokens).input_ids for text in texts]
documents = [torch.tensor([ids]) for ids in sorted(encoded, key=len, reverse=True) if len(ids) > 1]
if not documents:
    parser.error(f"{args.text} has no document of at least 2 tokens")

device = torch.device("cpu")
if torch.cuda.is_available():  # each worker of a node takes a GPU of its own
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)) % torch.cuda.device_count())
    torch.cuda.set_device(device)
torch.manual_seed(0)
model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).to(device).train()
if not args.unsplit:
    model = seqsync.torch.parallelize(model)  # the added line
first_rank = args.unsplit or seqsync.torch.rank() == 0
if first_rank:
    cut = sum(len(ids) == args.tokens for ids in encoded)
    print(f"{len(documents)} of {len(texts)} documents have text; {cut} are cut at --tokens")

# The loop of one process. Every rank passes the whole document and gets the whole loss.
optimizer = torch.optim.AdamW(model.parameters(), args.lr)
losses = []
for step in tqdm(range(args.steps), unit="step", disable=not first_rank):
    ids = documents[step % len(documents)].to(device)
    loss = model(input_ids=ids, labels=ids).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    losses.append(loss.item())
    if first_rank:
        tqdm.write(f"step {step + 1}: {ids.numel()} tokens, loss {losses[-1]:.5f}")

if first_rank and args.losses:
    args.losses.parent.mkdir(parents=True, exist_ok=True)
    args.losses.write_text(json.dumps(losses) + "\n")
if first_rank and args.save:
    model.save_pretrained(args.save)
    tokenizer.save_pretrained(args.save)
