"""Runs a script without and then with SEQSYNC_SPLIT, in the same processes."""

import importlib
import logging
import os
import site
from pathlib import Path

import pytest
import torch
from _models.test_scripts import gloo
from torch import nn

PTH = Path(__file__).parents[3] / "client/python/seqsync.pth"


def set_variable(value):
    """Runs the .pth file as Python's start would. Returns a list that collects the log."""
    lines = []
    logging.getLogger("seqsync").addFilter(lambda record: lines.append(record.getMessage()))
    os.environ["SEQSYNC_SPLIT"] = str(value)
    site.addpackage(str(PTH.parent), PTH.name, set())
    return lines


@pytest.fixture
def launch(ranks, tmp_path, monkeypatch):
    """`launch(function, *arguments, workers=2)` runs it on ranks that have a Gloo group."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    importlib.import_module("accelerate.accelerator")

    def main(function, *arguments):
        local = {"LOCAL_RANK": os.environ["RANK"], "LOCAL_WORLD_SIZE": os.environ["WORLD_SIZE"]}
        os.environ.update(local, MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
        gloo(tmp_path)
        return function(*arguments)

    return lambda function, *arguments, workers=2: ranks(
        main, function, *arguments, workers=workers
    )


@pytest.fixture
def with_deepspeed(monkeypatch):
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    importlib.import_module("torch._inductor.compile_fx")  # as `deepspeed.initialize` would
    operators = importlib.import_module("deepspeed.ops").__compatible_ops__
    monkeypatch.setitem(operators, "deepspeed_shm_comm", False)  # it takes minutes to compile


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
