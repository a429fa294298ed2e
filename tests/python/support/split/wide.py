"""A model whose memory shows on mock GPUs, and the measure of its steps."""

import torch
from torch import nn

from support.split.short import threshold


class Wide(nn.Module):
    """Has 256 MiB of weights, and about three times as much in activations."""

    def __init__(self):
        super().__init__()
        with torch.device("cuda"):  # A CPU would take long to draw the weights.
            self.layers = nn.ModuleList(
                nn.Sequential(nn.Linear(1024, 4096), nn.GELU(), nn.Linear(4096, 1024))
                for _ in range(8)
            )

    def forward(self, x):
        for layer in self.layers:
            x = x + layer(x)
        return x.square().mean()


@threshold(1024)  # Without it, so small a share of the GPU would take no turn.
def added_by_a_step(model, set_to_none=True, tokens=2560):
    frames = torch.zeros(1, tokens, 1024, device="cuda")
    for _ in range(3):  # DDP rebuilds its buckets in the second step
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        model(frames).backward()
        model.zero_grad(set_to_none)
    return torch.cuda.max_memory_allocated() - before
