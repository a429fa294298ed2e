"""Models as users write them, with PyTorch alone."""

import functools
import math

import torch
from torch import nn
from torch.nn import functional as F

from model_sweep.catalogue import Case

WIDTH, HEADS, TOKENS, VOCABULARY = 32, 4, 203, 64


def mlp():
    return nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))


class Residual(nn.Sequential):
    def __init__(self, *layers):
        super().__init__(nn.LayerNorm(WIDTH), *layers)

    def forward(self, x):
        return x + super().forward(x)


class Mixer(nn.Module):
    """Projects to heads and back around `mix`."""

    def __init__(self):
        super().__init__()
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        batch, tokens, _ = x.shape
        heads = (y.view(batch, tokens, HEADS, -1) for y in self.qkv(x).split(WIDTH, dim=2))
        y = self.mix(*(y.transpose(1, 2) for y in heads))
        return self.out(y.transpose(1, 2).contiguous().view(x.shape))

    def mix(self, q, k, v):
        return F.scaled_dot_product_attention(q, k, v)


class CausalAttention(Mixer):
    def mix(self, q, k, v):
        return F.scaled_dot_product_attention(q, k, v, is_causal=True)


class ManualAttention(Mixer):
    def __init__(self):
        super().__init__()
        self.register_buffer("visible", torch.ones(256, 256).tril())

    def mix(self, q, k, v):
        tokens, scores = q.size(2), q @ k.transpose(-2, -1) / math.sqrt(k.size(-1))
        return scores.masked_fill(self.visible[:tokens, :tokens] == 0, -math.inf).softmax(-1) @ v


class LinearAttention(Mixer):
    def mix(self, q, k, v):
        q, k = F.elu(q) + 1, F.elu(k) + 1
        states = torch.einsum("bhtk,bhtv->bhtkv", k, v).cumsum(2)
        return torch.einsum("bhtk,bhtkv->bhtv", q, states) / (q * k.cumsum(2)).sum(-1, True)


class GatedScan(Mixer):
    def mix(self, q, k, v):
        decay, states = k.sigmoid(), [torch.zeros_like(v[:, :, 0])]
        for t in range(v.size(2)):
            states.append(decay[:, :, t] * states[-1] + v[:, :, t])
        return q * torch.stack(states[1:], 2)


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.router, self.experts = nn.Linear(WIDTH, 4), nn.ModuleList(mlp() for _ in range(4))

    def forward(self, x):
        rows = x.flatten(0, 1)
        weights, chosen = self.router(rows).softmax(-1).topk(2)
        out = torch.zeros_like(rows)
        for number, expert in enumerate(self.experts):
            row, slot = torch.where(chosen == number)
            out.index_add_(0, row, expert(rows[row]) * weights[row, slot, None])
        return out.view_as(x)


class LanguageModel(nn.Module):
    def __init__(self, mixer, feed_forward=mlp):
        super().__init__()
        self.words, self.positions = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(256, WIDTH)
        layers = [Residual(make()) for make in (mixer, feed_forward) * 2]
        self.layers = nn.Sequential(*layers, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, x):
        logits = self.layers(self.words(x) + self.positions(torch.arange(x.size(1))))
        loss = F.cross_entropy(logits[:, :-1].flatten(0, 1), x[:, 1:].flatten())
        return {"loss": loss, "logits": logits}


class Encoder(nn.Module):
    """PyTorch's own layers, with tokens first and padded keys."""

    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(WIDTH, HEADS, 2 * WIDTH, dropout=0.0)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)

    def forward(self, x):
        padding = torch.arange(len(x)) >= torch.tensor([[len(x)], [150]])
        return self.layers(x, src_key_padding_mask=padding)


class ConvolutionModule(nn.Sequential):
    def __init__(self):
        depthwise = nn.Conv1d(WIDTH, WIDTH, 15, padding=7, groups=WIDTH, bias=False)
        first, last = nn.Conv1d(WIDTH, 2 * WIDTH, 1), nn.Conv1d(WIDTH, WIDTH, 1)
        super().__init__(first, nn.GLU(1), depthwise, nn.BatchNorm1d(WIDTH), nn.SiLU(), last)

    def forward(self, x):
        return super().forward(x.transpose(1, 2)).transpose(1, 2)


def conformer():
    layers = [Residual(make()) for make in (mlp, Mixer, ConvolutionModule, mlp) * 2]
    return nn.Sequential(nn.Linear(16, WIDTH), *layers, nn.Linear(WIDTH, VOCABULARY))


class SpaceTimeDiT(nn.Module):
    """Alternates attention within frames and across them, as Open-Sora's STDiT does."""

    def __init__(self):
        super().__init__()
        self.patches, self.out = nn.Conv3d(4, WIDTH, (1, 2, 2), (1, 2, 2)), nn.Linear(WIDTH, 16)
        self.modulation = nn.Linear(4, 2 * WIDTH)
        self.layers = nn.ModuleList(Residual(make()) for make in (Mixer, Mixer, mlp) * 2)

    def forward(self, video):
        scale, shift = self.modulation(video.mean((2, 3, 4)))[:, None, None].chunk(2, -1)
        x = self.patches(video).flatten(3).permute(0, 2, 3, 1)
        batch, frames, places, _ = x.shape
        for spatial, temporal, feed_forward in (self.layers[:3], self.layers[3:]):
            x = spatial((x * (1 + scale) + shift).flatten(0, 1)).unflatten(0, (batch, frames))
            x = temporal(x.transpose(1, 2).flatten(0, 1)).unflatten(0, (batch, places))
            x = feed_forward(x.transpose(1, 2))
        return self.out(x)


class UNet(nn.Module):
    def __init__(self, depth=2):
        super().__init__()
        self.before, self.after = self.block(WIDTH), self.block(2 * WIDTH)
        self.down = nn.Conv1d(WIDTH, WIDTH, 4, 2, 1)
        self.inner = UNet(depth - 1) if depth > 1 else self.block(WIDTH)
        self.up = nn.ConvTranspose1d(WIDTH, WIDTH, 4, 2, 1)

    @staticmethod
    def block(channels):
        convolution = nn.Conv1d(channels, WIDTH, 3, padding=2, dilation=2)
        return nn.Sequential(convolution, nn.GroupNorm(4, WIDTH), nn.SiLU())

    def forward(self, x):
        x = self.before(x)
        return self.after(torch.cat([x, self.up(self.inner(self.down(x)))], 1))


def language(*layers):
    return LanguageModel(*layers), {"x": torch.randint(VOCABULARY, (2, TOKENS))}


BUILDERS = {
    "nanogpt": functools.partial(language, ManualAttention),
    "linear-attention": functools.partial(language, LinearAttention),
    "scan": functools.partial(language, GatedScan),
    "moe": functools.partial(language, CausalAttention, Experts),
    "encoder": lambda: (Encoder(), {"x": torch.randn(TOKENS, 2, WIDTH)}),
    "conformer": lambda: (conformer(), {"input": torch.randn(2, TOKENS, 16)}),
    "stdit": lambda: (SpaceTimeDiT(), {"video": torch.randn(1, 4, 10, 8, 10)}),
    "unet": lambda: (UNet(), {"x": torch.randn(2, WIDTH, 4 * 53)}),
}


def cases():
    return [Case(f"plain:{name}", "plain PyTorch", build) for name, build in BUILDERS.items()]
