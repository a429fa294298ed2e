"""A script for one GPU that knows nothing of seqsync, except for the faults that it plants.

one_gpu_trainer.py [OPTION ...]
"""

import contextlib
import os
import select
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

OPTIONS = sys.argv[1:]
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
WIDTH = 16 if "short" in OPTIONS else 32
LENGTHS = [8, 8, 8] if "short" in OPTIONS else [1100, 1111, 64, 1133]
DROPOUT = 0.2 if "dropout" in OPTIONS else 0.0


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(q, k, v, dropout_p=DROPOUT)
        return x + self.out(mixed.transpose(1, 2).flatten(2)).tanh()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList([Layer(), Layer()])

    def forward(self, x):
        x = x.half() if "half" in OPTIONS else x
        for layer in self.layers:
            x = layer(x)
        return x


def kill_helpers():
    """Returns when they have ended. Their command lines name this process."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if b"single.serve()\0%d\0" % os.getpid() in path.read_bytes():
                helper = os.pidfd_open(int(path.parent.name))
                signal.pidfd_send_signal(helper, signal.SIGKILL)
                select.select([helper], [], [])


# Nothing sets a seed, so the runs are equal only if seqsync-compare does.
model = Net().to(DEVICE, torch.float16 if "half" in OPTIONS else torch.float32)
optimizer = torch.optim.AdamW(model.parameters())
samples = [torch.randn(1, length, WIDTH) for length in LENGTHS]
for step, x in enumerate(DataLoader(samples, batch_size=None), 1):
    x = x.to(DEVICE)
    if step == 2 and "hook" in OPTIONS:
        model.layers[0].register_forward_hook(lambda layer, inputs, output: output / 2)
    if step == 2 and "kill" in OPTIONS:
        kill_helpers()
    loss = (model(x) - x.flip(1)).square().mean()
    loss *= max(torch.cuda.device_count(), 1)  # as Trainer's batch grows with the visible GPUs
    if "scale" in OPTIONS and os.environ.get("SEQSYNC_SPLIT"):
        loss *= 2
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
