"""Trains a small language model, and goes on when workers or daemons are killed.

    seqctl run -n 2 -w 3 --restart 10 -- python elastic.py --min-ranks 2

With --min-ranks equal to the number of workers, the losses keep their bits.
"""

import argparse
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import seqsync.torch

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("--min-ranks", type=int, default=1, help="train while so many workers are left")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--tokens", type=int, default=1024, help="of a sequence")
parser.add_argument("--bandwidth", type=float, help="bytes/s between nodes; else it is measured")
parser.add_argument("--checkpoint", type=Path, help="a file, for when all workers die at once")
args = parser.parse_args()

text = torch.tensor(list("\n".join(topics.values()).encode()))  # the reference that Python ships
if min(args.min_ranks, args.steps) < 1 or not 2 <= args.tokens < len(text):
    parser.error(f"--min-ranks and --steps must be at least 1, and --tokens 2 to {len(text) - 1}")

device = torch.device("cpu")
if torch.cuda.is_available():  # each worker of a node takes a GPU of its own
    device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)) % torch.cuda.device_count())
    torch.cuda.set_device(device)
torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=64,
    intermediate_size=256,
    num_hidden_layers=2,
    num_attention_heads=4,
    attention_dropout=0.1,
)
model = LlamaForCausalLM(config).to(device).train()
speeds = seqsync.torch.Speeds(bandwidth=args.bandwidth)  # equal speeds give equal bits
model = seqsync.torch.parallelize(model, min_ranks=args.min_ranks, speeds=speeds)
optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

elastic = seqsync.torch.Elastic(model, optimizer=optimizer, scheduler=scheduler)
if args.checkpoint and args.checkpoint.exists():  # used only if no running worker has state
    elastic.load_state_dict(torch.load(args.checkpoint, "cpu", weights_only=True))


def forward_and_backward(step: int) -> float:
    """Runs again if a process dies meanwhile, so its batch follows from `step`."""
    generator = torch.Generator().manual_seed(step)
    start = int(torch.randint(len(text) - args.tokens, (), generator=generator))
    ids = text[None, start : start + args.tokens].to(device)
    loss = model(input_ids=ids, labels=ids).loss
    loss.backward()
    return float(loss.detach())


def save() -> None:
    if args.checkpoint and seqsync.torch.rank() == 0:
        args.checkpoint.parent.mkdir(parents=True, exist_ok=True)
        partial = Path(f"{args.checkpoint}.{os.getpid()}")
        torch.save(elastic.state_dict(), partial)
        partial.replace(args.checkpoint)


for step, loss in elastic.steps(args.steps, forward_and_backward):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    if seqsync.torch.rank() == 0:  # ask each time: rank and world size change
        print(f"step {step + 1}: {seqsync.torch.world_size()} ranks, loss {loss:.7f}", flush=True)
    if elastic.step % 50 == 0:
        save()

# As one more step, the last save is repeated if rank 0 dies meanwhile.
for _ in elastic.steps(args.steps + 1, lambda _: save()):
    pass
