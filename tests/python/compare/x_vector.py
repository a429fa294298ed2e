"""Trains a speaker classifier like SpeechBrain's x-vector, which amplifies rounding.

    torchrun --nproc-per-node 2 x_vector.py [OPTION ...]

`half` hard-codes float16, and `strict` refuses float64. The other options plant a fault in the
split run: `scale` doubles the loss, and `late` raises it by 1 % once rounding has been amplified.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

WIDTH = 128
SPEAKERS = 10


def activated(layer):
    return nn.Sequential(layer, nn.LeakyReLU(), nn.BatchNorm1d(WIDTH))


class XVector(nn.Module):
    def __init__(self):
        super().__init__()
        kernels = 5, 3, 3, 1, 1
        self.blocks = nn.Sequential(*(activated(nn.Conv1d(WIDTH, WIDTH, x)) for x in kernels))
        self.classifier = nn.Sequential(
            activated(nn.Linear(2 * WIDTH, WIDTH)),
            activated(nn.Linear(WIDTH, WIDTH)),
            nn.Linear(WIDTH, SPEAKERS),
        )

    def forward(self, x):
        x = self.blocks(x.mT).float()
        assert x.dtype == torch.float32 or "strict" not in sys.argv
        return self.classifier(torch.cat([x.mean(2), x.std(2)], 1))


dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(XVector())
optimizer = torch.optim.Adam(model.parameters())
is_half = "half" in sys.argv
scaler = torch.amp.GradScaler("cpu", init_scale=256, enabled=is_half)
faults = sys.argv if os.environ.get("SEQSYNC_SPLIT") else []
for step in range(10):
    x = torch.randn(8, 40 if is_half else 300, WIDTH, dtype=torch.float16 if is_half else None)
    with torch.autocast("cpu", torch.float16, enabled=is_half):
        loss = F.cross_entropy(model(x), torch.randint(SPEAKERS, (8,)))
    scale = 2 if "scale" in faults else 1.01 if "late" in faults and step >= 3 else 1
    scaler.scale(scale * loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
