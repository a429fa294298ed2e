"""The share of activations in `explain` is close to that of the allocator's peaks."""

import types
import warnings

import mock_gpu
import pytest
import torch
import torch.nn.functional as F
from support.gpus import join
from support.split.variable import set_variable
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import seqsync.torch

pytestmark = pytest.mark.slow

TOKENS = 1 << 16
WIDTH = 256
CLASSES = 1 << 14


class Stack(nn.Module):
    """Its checkpoints get their tokens inside an object."""

    def __init__(self, outputs):
        super().__init__()
        self.first = nn.Linear(16, WIDTH)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH))
            for _ in range(8)
        )
        self.head = nn.Linear(WIDTH, outputs, bias=False)

    def forward(self, x):
        x = self.first(x)
        for block in self.blocks:
            stream = types.SimpleNamespace(tokens=x)
            x = checkpoint(lambda f, stream: f(stream.tokens), block, stream, use_reentrant=False)
        return self.head(x)


def cross_entropy(logits):
    return F.cross_entropy(logits[0], torch.zeros(TOKENS, dtype=torch.long, device="cuda"))


def long_loss(y):
    for _ in range(64):
        y = y.tanh()
    return y.sum()


# The width of the output, the loss, and the cause that a warning must name.
CASES = [(16, torch.sum, None), (CLASSES, cross_entropy, None), (WIDTH, long_loss, "the loss")]


def train(outputs, loss_of):
    """Returns the model, and the peak of its second step."""
    model = DistributedDataParallel(Stack(outputs).cuda())
    for _ in range(2):
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        loss_of(model(torch.zeros(1, TOKENS, 16, device="cuda"))).backward()
    return model.module, torch.cuda.max_memory_allocated() - before


def compare_shares(folder):
    join(folder)
    plain = [train(outputs, loss_of)[1] for outputs, loss_of, _ in CASES]
    set_variable(2)
    for (outputs, loss_of, cause), plain_peak in zip(CASES, plain, strict=True):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            model, peak = train(outputs, loss_of)
        share = seqsync.torch.explain(model).activation_share
        assert abs(share - peak / plain_peak) <= 0.1, (loss_of, share, peak / plain_peak)
        said = [str(x.message) for x in caught if "saves little memory" in str(x.message)]
        assert len(said) == bool(cause) and all(cause in text for text in said), said


@pytest.mark.thorough
def test_checkpoints_logits_and_the_loss_are_counted(gpus, tmp_path):
    gpus(compare_shares, tmp_path, env=mock_gpu.settings(without_values=1))
