"""Generates a clip with a step cache, and with a sampler that amplifies any rounding.

one_gpu_sampler.py [OPTION ...]
"""

import os
import sys
import types

import torch
from torch import nn
from torch.nn import functional as F

OPTIONS = sys.argv[1:]
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
DTYPE = torch.bfloat16 if "bfloat16" in OPTIONS else torch.float32
WIDTH = 16


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        return x + F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2).tanh()


class Denoiser(nn.Module):
    """Every other call reuses the residual of the call before it."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Linear(WIDTH, WIDTH)
        self.layers = nn.ModuleList([Layer(), Layer()])
        self.residual = None

    def forward(self, latents):
        x = start = self.embedding(latents.flatten(2).mT)
        residual, self.residual = self.residual, None
        if residual is None:
            for layer in self.layers:
                x = layer(x)
            residual = self.residual = x - start
        return {"sample": (start + residual).mT.reshape(latents.shape)}


def convolutions(*channels):
    pairs = zip(channels, channels[1:], strict=False)
    return nn.Sequential(*(nn.Sequential(nn.Conv3d(a, b, 3, 1, 1), nn.SiLU()) for a, b in pairs))


class Vae(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = convolutions(3, 4, 2 * WIDTH)
        self.decoder = convolutions(WIDTH, 4, 3)

    def encode(self, clip):
        mean, deviation = self.encoder(clip).chunk(2, 1)
        return types.SimpleNamespace(mean=mean, deviation=deviation)

    def decode(self, latents):
        clip = self.decoder(latents)
        return clip.roll(1, -1) if "shift" in OPTIONS and os.environ.get("SEQSYNC_SPLIT") else clip


# Nothing sets a seed, so the runs are equal only if seqsync-compare does.
model, vae = (x.to(DEVICE, DTYPE).eval() for x in (Denoiser(), Vae()))
if "unseeded" in OPTIONS:
    torch.seed()
with torch.inference_mode():
    encoded = vae.encode(torch.randn(1, 3, 2, 24, 24, device=DEVICE, dtype=DTYPE))
    latents = encoded.mean + encoded.deviation * torch.randn_like(encoded.mean)
    for _ in range(4):
        latents = (1000 * model(latents)["sample"]).sin()
    del model
    vae.decode(latents)
