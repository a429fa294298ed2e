"""Tiny video autoencoders."""

import torch
from torch import nn

SIZES = {"block_out_channels": (8,) * 4, "layers_per_block": 1, "norm_num_groups": 2}
VAES = {
    "Wan": {"base_dim": 8, "z_dim": 4, "dim_mult": [1] * 4, "num_res_blocks": 1},
    "CogVideoX": SIZES,
    "HunyuanVideo": SIZES,
}


class CausalBlock(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.convolution = nn.Conv3d(inputs, outputs, (2, 3, 3), padding=(0, 1, 1))

    def forward(self, x, cache):
        x = torch.cat([cache.get(id(self), x[:, :, :1]), x], 2)
        cache[id(self)] = x[:, :, -1:].clone()
        return self.convolution(x).tanh()


class CausalStack(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.blocks = nn.ModuleList([CausalBlock(inputs, 16), CausalBlock(16, outputs)])

    def forward(self, x, cache):
        for block in self.blocks:
            x = block(x, cache)
        return x


class OwnVae(nn.Module):
    """A script's own class. It computes a few frames at a time, and has no `forward`."""

    def __init__(self):
        super().__init__()
        self.encoder, self.decoder = CausalStack(3, 4), CausalStack(2, 3)
        self.shapes = []  # of its clips

    def encode(self, x, scale=1):
        self.shapes.append(tuple(x.shape))
        mean, log_deviation = self._in_chunks(self.encoder, x).chunk(2, 1)
        return scale * (mean + log_deviation.exp() * torch.randn_like(mean))

    def decode(self, z):
        return self._in_chunks(self.decoder, z)

    def _in_chunks(self, part, x):
        cache = {}
        return torch.cat([part(chunk, cache) for chunk in x.split(4, 2)], 2)
