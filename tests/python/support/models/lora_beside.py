"""A frozen model, and a LoRA that is not one of its modules."""

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint


class Frozen(nn.Module):
    def __init__(self, reentrant=False, middle=torch.tanh):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(16, 16)) for _ in range(2))
        self.requires_grad_(False)
        self.reentrant = reentrant
        self.middle = middle

    def forward(self, x):
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=True) if self.reentrant else block(x)
            x = self.middle(x)
        return x


class Lora(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.down = nn.Linear(16, 4, bias=False)
        self.up = nn.Linear(4, 16, bias=False)
        self.strength = 1.0
        self.frozen = layer.forward
        layer.forward = self.forward

    def forward(self, x):
        return self.frozen(x) + self.strength * self.up(self.down(x))


def with_lora(**options):
    torch.manual_seed(0)
    model = Frozen(**options)
    return model, Lora(model.blocks[1][0])
