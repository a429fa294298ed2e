"""The model and the loop of these scripts. Its import has effects, which must happen once."""

import ctypes
import os
import sys

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

os.chdir(sys.argv[1])
ctypes.CDLL(None).system(b"echo imported >> imports.txt")

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
SCRIPT = os.getpid()
STEPS = 4
torch.backends.cudnn.allow_tf32 = False


class Block(nn.Module):
    def __init__(self, width=16):
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)

    def forward(self, x):
        q, k, v = self.qkv(self.norm(x)).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)
        return x + self.out(mixed)


class Denoiser(nn.Module):
    def __init__(self, block=Block, width=16, depth=2):
        super().__init__()
        self.first = nn.Linear(8, width)
        self.blocks = nn.ModuleList(block(width) for _ in range(depth))
        self.last = nn.Linear(width, 8)
        self.calls = 0
        self.to(DEVICE)

    def forward(self, x, *_):
        self.calls += 1
        x = self.first(x)
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False)
        return self.last(x)


def clip(step=0):
    return torch.randn(1, 1030 + 7 * step, 8).to(DEVICE)


def train(model, before_step=lambda _: None, call=None, weights=None):
    """Accumulates two clips for each update, which writes through `.data` as 8-bit Adam does."""
    weights = weights or (lambda: list(model.parameters()))
    losses = []
    for step in range(STEPS):
        before_step(step)
        x = clip(step)
        loss = F.mse_loss((call or model)(x), x.flip(-1))
        loss.backward()
        losses.append(loss.item())
        for p in weights() if step % 2 else ():
            if p.grad is not None:
                p.data -= 0.3 * p.grad.to(p.device)
                p.grad = None
    results = {str(i): p.detach() for i, p in enumerate(weights())}
    return results | {"losses": torch.tensor(losses), "calls": torch.tensor(model.calls)}


def main(cases):
    for name in sys.argv[2:]:
        print(f"== case {name}", file=sys.stderr, flush=True)
        torch.manual_seed(0)
        results = cases[name]() | {
            "stream": torch.rand(2),
            "on device": torch.rand(2, device=DEVICE),
        }
        torch.save({key: x.detach().cpu() for key, x in results.items()}, f"{name}.pt")
