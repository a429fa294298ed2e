"""A stack of attention blocks for mock GPUs."""

import torch
from torch import nn

from support.tiny_models import tiny


def checkpointed(reentrant):
    (model := tiny()).gradient_checkpointing_enable({"use_reentrant": reentrant})
    return model


class Blocks(nn.Module):
    """Only the tokens from `first` on pass the experts, so some ranks or groups use none."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(
            nn.ModuleDict({"qkv": nn.Linear(8, 24), "expert": nn.Linear(8, 8)}) for _ in range(3)
        )
        self.unused = nn.Linear(8, 8).requires_grad_(False)
        self.cuda()

    def forward(self, x, first, context=None):
        chosen = torch.arange(len(x), device="cuda")[:, None] >= first
        if context is None:
            return self.run(x, chosen, self.attention)
        with context.step(len(x)) as step:
            return step.gather(self.run(step.shard(x), step.shard(chosen), step.attention))

    def run(self, x, chosen, attention):
        for layer in self.layers:
            x = x + attention(*layer.qkv(x).view(-1, 3, 2, 4).unbind(1)).flatten(1)
            if chosen.any():
                x = x + layer.expert(x) * chosen
        return x

    @staticmethod
    def attention(*qkv):
        by_head = [x.transpose(0, 1) for x in qkv]
        return nn.functional.scaled_dot_product_attention(*by_head).transpose(0, 1)
