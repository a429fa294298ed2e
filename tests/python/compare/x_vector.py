"""Trains a speaker classifier like SpeechBrain's x-vector, which amplifies rounding.

    torchrun --nproc-per-node 2 x_vector.py [scale]

The option doubles the loss of the split run.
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
        x = self.blocks(x.mT)
        return self.classifier(torch.cat([x.mean(2), x.std(2)], 1))


dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(XVector())
optimizer = torch.optim.Adam(model.parameters())
scale = 2 if "scale" in sys.argv and os.environ.get("SEQSYNC_SPLIT") else 1
for _ in range(10):
    loss = F.cross_entropy(model(torch.randn(8, 300, WIDTH)), torch.randint(SPEAKERS, (8,)))
    (scale * loss).backward()
    optimizer.step()
    optimizer.zero_grad()
