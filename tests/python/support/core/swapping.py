"""A model whose frozen weights have several formats and change places."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import seqsync
from seqsync.torch import parallelize, rank
from support.parity import assert_close
from support.wrapped_tensors import Opaque, Quantized

FORMATS = {
    "float32": torch.clone,
    "bfloat16": lambda weight: weight.bfloat16(),
    "float8": lambda weight: weight.to(torch.float8_e4m3fn),
    "wrapper": Quantized.of,
    "wrapper without names": Opaque.of,
}


def frozen(x):
    return nn.Parameter(x, requires_grad=False)


class Model(nn.Module):
    """A trainable layer, and a frozen one whose weight is stored in one of the `FORMATS`."""

    def __init__(self, seed=0, kind="float32", device="cpu"):
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self.first = nn.Linear(32, 32).to(device)
            self.base = nn.Module()
            self.base.weight = frozen(FORMATS[kind](torch.randn(32, 32).to(device) / 4))

    def forward(self, x):
        weight = self.base.weight
        weight = weight.to_float() if isinstance(weight, Opaque) else weight.to(x)
        return F.linear(self.first(x), weight)


def batch(device="cpu"):
    return torch.randn(1, 200, 32, generator=torch.Generator().manual_seed(0)).to(device)


def train(model, steps=1):
    for _ in range(steps):
        model.zero_grad()
        output = model(batch(model.first.weight.device))
        output.square().mean().backward()
    return output


def mismatch(words):
    return pytest.raises(seqsync.Error, match=words, check=lambda x: x.code == "PARAMETER_MISMATCH")


def block_swapping():
    """For test_gpu.py. Two blocks take turns in one buffer of the GPU, as in kohya's trainers."""
    model = Model(device="cuda")
    model.spare = Model(1).base
    reference = copy.deepcopy(model)
    train(parallelize(model))
    for _ in range(4):
        on_gpu, on_host = sorted((model.base, model.spare), key=lambda x: x.weight.is_cpu)
        buffer = on_gpu.weight.data
        on_gpu.weight.data = buffer.cpu()
        on_host.weight.data = buffer.copy_(on_host.weight.data)
        assert_close(train(model).cpu(), train(reference).cpu())
    if rank() == 1:
        model.spare.weight.data = Model(2).base.weight.data
    with mismatch("spare.weight differs"):
        train(model)
