"""Turns fit where their peak does: on each model of GPU, and with huge blocks of changing size."""

import mock_gpu
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from support.gpus import join
from support.split import loops
from support.split.jobs import cases, compare_on_gpus
from support.split.variable import set_variable
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

MODELS = {"T4": 75, "A100": 80, "A10": 86, "L40S": 89, "H100": 90, "B200": 100}
TOKENS, HEADS, DIM = 12288, 8, 64
BASIC_LOOPS = loops.denoising, loops.checkpoints, loops.no_sync, loops.scaled_float16
BASIC_LOOPS += loops.bfloat16, loops.language_model


@pytest.mark.cases(prerelease=[name for name in MODELS if name != "T4"])
@pytest.mark.parametrize("name", MODELS)
def test_the_basic_loops(gpus, tmp_path, name):
    env = mock_gpu.settings(capability=MODELS[name])
    gpus(compare_on_gpus, tmp_path, 2, cases("DDP", *BASIC_LOOPS), env=env)


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(HEADS * DIM, 3 * HEADS * DIM)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, DIM)).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        return x + y.transpose(1, 2).flatten(2)


def check_no_scores(folder):
    join(folder)
    set_variable(2)
    model = DistributedDataParallel(nn.Sequential(Attention(), Attention()).cuda())
    for dtype in torch.bfloat16, torch.float16:
        with torch.autocast("cuda", dtype):
            y = model(torch.zeros(1, TOKENS, HEADS * DIM, device="cuda"))
        y.sum().backward()
    scores_of_one_layer = HEADS * TOKENS**2  # in bytes: half of them on each rank, in 16 bits
    assert torch.cuda.max_memory_allocated() < scores_of_one_layer


@pytest.mark.cases(prerelease=[name for name in MODELS if name != "T4"])
@pytest.mark.parametrize("name", MODELS)
def test_attention_under_autocast_stores_no_scores(gpus, tmp_path, name):
    env = mock_gpu.settings(capability=MODELS[name], without_values=1)
    gpus(check_no_scores, tmp_path, env=env)


def feed_forward(width):
    return nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))


class Speaker(nn.Module):
    """A frozen encoder of waveforms needs a few huge blocks, and the trained layers small ones."""

    def __init__(self):
        super().__init__()
        self.stem = nn.Conv1d(1, 64, 1)
        self.mix = feed_forward(64)
        self.down = nn.Conv1d(64, 16, 512, 512)
        self.layers = nn.ModuleList(feed_forward(2048) for _ in range(2))
        self.requires_grad_(False)
        self.up = nn.Linear(16, 2048)
        self.adapters = nn.ModuleList(nn.Linear(2048, 2048) for _ in range(12))

    def forward(self, wave):
        with torch.no_grad():
            x = self.down(self.mix(self.stem(wave).mT.contiguous()).mT).mT
        x = self.up(x)
        for index, adapter in enumerate(self.adapters):
            x = x + self.layers[index % 2](x) + adapter(x)
        return x.square().mean()


def train_on_growing_clips(folder):
    join(folder)
    set_variable("auto")
    with torch.device("cuda"):
        model = DistributedDataParallel(Speaker())
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
    for frames in (10000, 11000), (12000, 9000), (11500, 12200):
        model(torch.zeros(1, 1, 512 * frames[dist.get_rank()], device="cuda")).backward()
        optimizer.step()
        optimizer.zero_grad()
    return torch.cuda.memory_stats()["num_ooms"]


def test_a_longer_turn_is_not_kept_out_by_the_blocks_of_shorter_ones(gpus, tmp_path):
    env = mock_gpu.settings(without_values=1, memory_mib=12288)
    assert gpus(train_on_growing_clips, tmp_path, env=env) == [0, 0]
