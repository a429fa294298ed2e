"""A DDP script with validation and checkpoints, which knows nothing of seqsync.

It logs to events.jsonl, and waits before step N while the file hold-N exists.
"""

import json
import os
import signal
import socket
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

STEPS = 6
WIDTH = 32
VOCABULARY = 64
LENGTHS = 384, 256, 40, 320, 32
VALIDATION_LENGTH = 2048
CHECKPOINT = Path("checkpoint.pt")


def from_launcher(*names):
    return next(int(os.environ[name]) for name in names if name in os.environ)


RANK = from_launcher("RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID")
WORLD_SIZE = from_launcher("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS")


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.query_type = ""

    def forward(self, x):
        q, k, v = self.qkv(self.norm(x)).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        self.query_type = type(q).__name__
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        return x + self.out(attended.transpose(1, 2).flatten(2))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, ids):
        x = self.embed(ids)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def log(kind, step, **values):
    values.update(kind=kind, step=step, rank=RANK, node=socket.gethostname(), pid=os.getpid())
    with open("events.jsonl", "a") as file:
        file.write(json.dumps(values) + "\n")


def batch(seed, length):
    generator = torch.Generator().manual_seed(seed * WORLD_SIZE + RANK)
    return torch.randint(VOCABULARY, (1, length), generator=generator)


def loss_of(kind, step, model, ids):
    loss = F.cross_entropy(model(ids)[0, :-1], ids[0, 1:])
    query_type = model.module.blocks[-1].query_type
    log(kind, step, loss=loss.item(), tokens=ids.numel(), query_type=query_type)
    return loss


@torch.no_grad()
def validate(model, step):
    model.eval()
    if RANK == 0:  # A lone call, just before a common one.
        print("sample:", model.module(batch(0, 16)).argmax(-1).tolist(), flush=True)
    dist.all_reduce(loss_of("validation", step, model, batch(STEPS, VALIDATION_LENGTH)))
    model.train()


def save(net, optimizer, steps):
    if RANK == 0:
        state = {"weights": net.state_dict(), "optimizer": optimizer.state_dict(), "steps": steps}
        torch.save(state, "new.pt")
        os.replace("new.pt", CHECKPOINT)
    dist.barrier()


def resume(net, optimizer):
    if not CHECKPOINT.exists():
        return 0
    state = torch.load(CHECKPOINT)
    net.load_state_dict(state["weights"])
    optimizer.load_state_dict(state["optimizer"])
    return state["steps"]


def main():
    if "IGNORE_SIGTERM" in os.environ:
        signal.signal(signal.SIGTERM, lambda *_: None)
    dist.init_process_group("gloo", rank=RANK, world_size=WORLD_SIZE)
    torch.manual_seed(0)
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    first_step = resume(net, optimizer)
    log("start", first_step, restarts=os.environ.get("TORCHELASTIC_RESTART_COUNT"))
    model = nn.parallel.DistributedDataParallel(net)
    for step in range(first_step, STEPS):
        log("before", step)
        while Path(f"hold-{step}").exists():
            time.sleep(0.05)
        length = LENGTHS[(step * (RANK + 1) + RANK) % len(LENGTHS)]
        loss_of("training", step, model, batch(step, length)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 2:
            validate(model, step)
            save(net, optimizer, step + 1)
    torch.save(net.state_dict(), f"weights-{RANK}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
