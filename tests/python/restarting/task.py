"""The model and the data of the scripts that docs/parallelize/restarting.md quotes."""

import os

import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import fully_shard


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(32, 16)
        self.qkv = nn.Linear(16, 48, bias=False)
        self.dropout = nn.Dropout(0.1)
        self.head = nn.Linear(16, 32)

    def forward(self, ids):
        x = self.embedding(ids)
        q, k, v = self.qkv(x).unsqueeze(1).chunk(3, -1)
        x = x + F.scaled_dot_product_attention(q, k, v, dropout_p=0.1, is_causal=True).squeeze(1)
        logits = self.head(self.dropout(x))
        return {"loss": F.cross_entropy(logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())}


def wrap(model):
    if os.environ["WRAPPER"] == "fsdp2":
        fully_shard(model.qkv)
        return fully_shard(model)
    if os.environ["WRAPPER"] == "ddp":
        # By default, DDP reorders its buckets after the first step, which changes the rounding.
        return nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    return model


torch.manual_seed(0)
model = Model()
dataset = [{"ids": ids} for ids in torch.randint(32, (8, 64))]
