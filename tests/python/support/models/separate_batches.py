"""Models with `per_rank_batches="separate"`, forced plans, and a comparison with DDP."""

import random

import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from seqsync.torch import rank, world_size
from seqsync.torch._modes.separate import plan
from support.parity import assert_close, assert_same_gradients, pair

BOTH = [range(2), range(2)]
FIRST = [range(2), range(1, 2)]
SECOND = [range(1), range(2)]


def force(planned):
    plan.plan = lambda *_: planned


def separate(build, **options):
    torch.manual_seed(0)
    models = pair(build(), per_rank_batches="separate", **options)
    torch.manual_seed(1 + rank())
    return models


def average(model):
    """As DDP with `find_unused_parameters` does."""
    for p in model.parameters():
        users = torch.tensor(int(p.grad is not None))
        dist.all_reduce(users)
        if users:
            p.grad = (torch.zeros_like(p) if p.grad is None else p.grad) / world_size()
            dist.all_reduce(p.grad)


def compare(model, reference, step):
    """`step(model)` draws inputs, runs both passes, and returns tensors that must be equal."""
    seed = int(torch.randint(1 << 30, ()))
    outcomes = []
    for net in (reference, model):
        transformers.set_seed(seed)
        net.zero_grad()
        outcomes.append([*step(net), torch.rand(3), torch.tensor(random.random()), *net.buffers()])
    for expected, actual in zip(*outcomes, strict=True):
        assert type(actual) is torch.Tensor
        assert_close(actual, expected)
    if not isinstance(reference, DistributedDataParallel):
        average(reference)
    assert_same_gradients(model, reference)


def train(net, *args, **kwargs):
    x = torch.randn(1 + rank(), 60 - 9 * rank(), 16, requires_grad=True)
    y = net(x, *args, **kwargs)
    (y * torch.randn(y.shape)).sum().backward()
    return y, x.grad


class Encoder(nn.Module):
    def __init__(self, reentrant=None):
        super().__init__()
        self.reentrant = reentrant
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(16, 2, 32, batch_first=True) for _ in range(2)
        )
        for layer in self.layers:
            layer.self_attn.dropout = 0.0  # its mask is not that of one process

    def forward(self, x, option=None):
        for layer in self.layers:
            if self.reentrant is None:
                x = layer(x)
            else:
                x = checkpoint(layer, x, use_reentrant=self.reentrant)
        return x


def conformer():
    """It has batch norms, a cache of rotary positions, layer drop, and masks from NumPy."""
    config = transformers.Wav2Vec2ConformerConfig(
        hidden_size=16,
        num_hidden_layers=2,
        num_attention_heads=2,
        intermediate_size=32,
        conv_dim=(8, 8),
        conv_stride=(5, 2),
        conv_kernel=(10, 3),
        num_conv_pos_embedding_groups=2,
        conv_depthwise_kernel_size=5,
        position_embeddings_type="rotary",
        attention_dropout=0.0,
        mask_time_length=2,
    )
    return transformers.Wav2Vec2ConformerModel(config)
