"""If a split saves far less than seqsync has counted, one warning gives the allocator's share."""

import re

import mock_gpu
import pytest
import torch
import torch.nn.functional as F
from support.gpus import WITHOUT_VALUES, fully_shard, join, warned
from support.split.jobs import Net
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

TOKENS = 5120
WIDTH = 256
CLASSES = 1 << 14


def window():
    positions = torch.arange(TOKENS, device="cuda")
    return (positions[:, None] - positions).abs() < 256


def scratch(*_):
    torch.zeros(1 << 30, device="cuda")


class Block(nn.Module):
    def __init__(self, mask_of):
        super().__init__()
        self.mask_of = mask_of
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.mlp = nn.Sequential(
            nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 4, -1)).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, self.mask_of and self.mask_of())
        return x + self.mlp(y.transpose(1, 2).flatten(2))


class Model(nn.Module):
    def __init__(self, mask_of=None, has_head=False, has_loss=False, hook=None):
        super().__init__()
        self.first = nn.Linear(16, WIDTH)
        self.blocks = nn.ModuleList(Block(mask_of) for _ in range(2))
        self.head = nn.Linear(WIDTH, CLASSES) if has_head else None
        self.hook = hook
        self.has_loss = has_loss

    def forward(self, x):
        x = self.first(x)
        if self.hook:
            x.register_hook(self.hook)
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False)
        logits = self.head and self.head(x).sin()
        return (logits if self.has_loss else x).mean(-1), logits


def first_output(y, _):
    return y.sum()


def cross_entropy(y, logits):
    return y.sum() + F.cross_entropy(logits[0], y.new_zeros(TOKENS, dtype=torch.long))


def with_confidence(y, logits):
    logits.detach().float().softmax(-1).max()
    return y.sum()


# The options of the model, its loss, and the cause that a warning must name.
CASES = [
    ({}, first_output, None),
    ({"mask_of": window}, first_output, r"attention at \S+test_peak.py.*\(5120, 5120\)"),
    ({"mask_of": scratch}, first_output, r"just before scaled_dot_product_attention"),
    ({"hook": scratch}, first_output, "backward pass"),
    ({"has_head": True}, cross_entropy, "loss"),
    ({"has_head": True, "has_loss": True}, with_confidence, "a use of whole outputs"),
]


def train(options, loss_of):
    model = DistributedDataParallel(Model(**options).cuda().bfloat16())
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    loss_of(*model(torch.zeros(1, TOKENS, 16, device="cuda").bfloat16())).backward()
    return model.module, torch.cuda.max_memory_allocated() - before


def shares_and_warnings(folder):
    join(folder)
    train(*CASES[0][:2])  # which allocates the workspaces of cuBLAS
    plain = [train(options, loss_of)[1] for options, loss_of, _ in CASES]
    set_variable(2)
    found = []
    for (options, loss_of, _), plain_peak in zip(CASES, plain, strict=True):
        with warned() as texts:
            model, peak = train(options, loss_of)
        found.append((peak / plain_peak, seqsync.torch.explain(model).activation_share, texts))
    return found


def test_memory_that_no_operator_shows(gpus, tmp_path):
    by_rank = gpus(
        shares_and_warnings, tmp_path, env=mock_gpu.settings(without_values=1, longest_index=TOKENS)
    )
    for (_, _, cause), *of_ranks in zip(CASES, *by_rank, strict=True):
        assert max(len(texts) for _, _, texts in of_ranks) == bool(cause), of_ranks
        for real, reported, texts in of_ranks:
            for text in texts:
                said = int(re.search(r"keeps about (\d+)%", text)[1]) / 100
                assert re.search(cause, text) and "SEQSYNC_EXPLAIN=1" in text, text
                assert (said, reported) == pytest.approx((real, real), abs=0.1), text


def with_two_heads(folder):
    """Each has its own DDP, as in SpeechBrain. The first one's loss follows the second call."""
    join(folder)
    set_variable(2)
    large, small = (DistributedDataParallel(nn.Linear(WIDTH, n).cuda()) for n in (25000, WIDTH))
    x = torch.zeros(1, TOKENS, WIDTH, device="cuda")
    with warned() as texts:
        logits = large(x)
        cross_entropy(small(x), logits).backward()
    assert not any("between the model's call" in text for text in texts), texts


def test_the_loss_of_another_call_is_not_blamed(gpus, tmp_path):
    gpus(with_two_heads, tmp_path, env=mock_gpu.settings(without_values=1, longest_index=TOKENS))


@threshold(0)
def check_large_root(folder):
    join(folder)
    set_variable(2)
    with torch.device("meta"):
        model = Net()
        model.table = nn.Embedding(1 << 16, 4096).requires_grad_(False)
    for module in *model.blocks, model:
        fully_shard(module)
    model.to_empty(device="cuda")
    with warned() as texts:
        for _ in range(2):
            model(torch.zeros(1, 1024, 16, device="cuda")).sum().backward()
    assert not any("saves little" in text for text in texts), texts


@pytest.mark.prerelease
def test_the_buffer_of_gathered_weights_is_not_blamed(gpus, tmp_path):
    gpus(check_large_root, tmp_path, env=WITHOUT_VALUES)
