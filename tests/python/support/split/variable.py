"""Runs a script without and then with SEQSYNC_SPLIT, in the same processes."""

import logging
import os
import site
from pathlib import Path

import torch
from torch import nn

PTH = Path(__file__).parents[4] / "client/python/seqsync.pth"


def set_variable(value):
    """Runs the .pth file as Python's start would. Returns a list that collects the log."""
    lines = []
    logging.getLogger("seqsync").addFilter(lambda record: lines.append(record.getMessage()))
    os.environ["SEQSYNC_SPLIT"] = str(value)
    site.addpackage(str(PTH.parent), PTH.name, set())
    return lines


class Denoiser(nn.Module):
    def __init__(self, has_batch_norm=False):
        super().__init__()
        self.embed = nn.Linear(4, 16)
        self.norm = nn.BatchNorm1d(16) if has_batch_norm else nn.Identity()
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True) for _ in range(2)
        )
        self.dropout = nn.Dropout(0.1)
        self.head = nn.Linear(16, 4)

    def forward(self, x):
        x = self.norm(self.embed(x).mT).mT
        for block in self.blocks:
            x = block(x)
        return self.head(self.dropout(x))


def denoising_loss(model, clip):
    noise = torch.randn_like(clip)
    prediction = model(torch.lerp(clip, noise, torch.rand((), dtype=clip.dtype)))
    return (prediction.float() - (noise - clip)).square().mean()


def flat_state(model):
    values = model.state_dict().values()
    wholes = (x.full_tensor() if hasattr(x, "full_tensor") else x for x in values)
    return torch.cat([x.detach().flatten().float() for x in wholes])
