"""The model and the loop of these scripts. Its import has effects, which must happen once."""

import contextlib
import ctypes
import json
import os
import random
import sys
import time
import traceback
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

os.chdir(sys.argv[1])
ctypes.CDLL(None).system(b"echo imported >> imports.txt")

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
STEPS = 4
TOKENS = 130 if os.environ.get("SEQSYNC_SPLIT_ABOVE") == "0" else 1030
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
    return torch.randn(1, TOKENS + 7 * step, 8).to(DEVICE)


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


def gradients(model):
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def note(name, value):
    """Tells the test a value in which the plain run may differ."""
    print(f"== {name}: {json.dumps(value)}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def noting_error():
    start = time.monotonic()
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        note("error", f"{type(error).__name__}: {error}")
        note("seconds", time.monotonic() - start)


def helpers():
    """Returns the IDs of this script's living helpers, whose commands name the script's ID."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"single.serve()\0{os.getpid()}\0".encode() in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
    return sorted(found)


def warn_of_small_tensors():
    """Has seqsync name each operator that runs in the script alone, also in these tiny models."""
    if os.environ.get("SEQSYNC_SPLIT"):
        from seqsync.torch._single import alone

        alone.NOTABLE_BYTES = 1


def _layouts():
    """Returns what changes with each sharded result. New helpers begin a new hash."""
    module = sys.modules.get("seqsync.torch._single.process")
    return (module.process.layouts, module.process.first_number) if module else (0, 0)


def main(cases):
    """A case that fails does not hide the failures of later ones."""
    status = 0
    if os.environ.get("SEQSYNC_SPLIT") and (given := os.environ.get("SHARES")):
        from seqsync.torch._single import shares

        shares.plan = lambda *_: tuple(json.loads(given))  # as for unlike GPUs, in every call
    for name in sys.argv[2:]:
        print(f"== case {name}", file=sys.stderr, flush=True)
        torch.manual_seed(0)
        random.seed(0)
        layouts = _layouts()
        try:
            results = cases[name]()
            results |= {"stream": torch.rand(2), "on device": torch.rand(2, device=DEVICE)}
            copies = {key: torch.empty(x.shape, dtype=x.dtype) for key, x in results.items()}
            torch.save(
                {key: copies[key].copy_(x.detach()) for key, x in results.items()}, f"{name}.pt"
            )
        except Exception:
            traceback.print_exc()
            status = 1
        note("has shards", _layouts() != layouts)
    sys.exit(status)
