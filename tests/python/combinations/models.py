"""Tiny models with one interface: their layers, checkpoints, batches of random shapes, and loss."""

import functools

import torch
from support.models.diffusion import wan
from support.tiny_models import packed, text, tiny
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint


def between(low, high):
    return int(torch.randint(low, high + 1, ()))


class Llama:
    """Padded text, and tied embeddings."""

    kind = "llama"

    def build(self):
        return tiny(self.kind, use_cache=False)

    def layers(self, model):
        return model.model.layers

    def enable_checkpoints(self, model, options):
        model.gradient_checkpointing_enable(options)

    def batch(self):
        return text(2, between(40, 80), right=(0, between(1, 20)))

    def loss(self, model, batch):
        return model(**batch).loss


class Qwen2(Llama):
    """Packed text, and a sliding window in one layer."""

    kind = "qwen2"

    def batch(self):
        return packed(between(55, 80), between(2, 30))


class Wan:
    """Video, with cross-attention to text."""

    def build(self):
        return wan()[0]

    def layers(self, model):
        return model.blocks

    def enable_checkpoints(self, model, options):
        model.enable_gradient_checkpointing(functools.partial(checkpoint, **options))

    def batch(self):
        clip = torch.randn(between(1, 2), 4, between(2, 4), 2 * between(3, 5), 2 * between(3, 5))
        return {
            "clip": clip,
            "time": torch.randint(1000, (len(clip),)),
            "words": torch.randn(len(clip), between(2, 9), 16),
        }

    def loss(self, model, batch):
        prediction = model(batch["clip"], batch["time"], batch["words"]).sample
        return F.mse_loss(prediction.float(), batch["clip"])


class Autoencoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Linear(4, 16)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(16, 2, 32, 0.0, F.gelu, batch_first=True) for _ in range(2)
        )
        self.head = nn.Linear(16, 4)
        self.checkpoint_options = None

    def forward(self, x):
        x = self.embed(x)
        for layer in self.layers:
            if self.checkpoint_options is None:
                x = layer(x)
            else:
                x = checkpoint(layer, x, **self.checkpoint_options)
        return self.head(x)


class Encoder:
    """PyTorch's own layers."""

    def build(self):
        return Autoencoder()

    def layers(self, model):
        return model.layers

    def enable_checkpoints(self, model, options):
        model.checkpoint_options = options

    def batch(self):
        return torch.randn(between(2, 3), between(30, 70), 4)

    def loss(self, model, batch):
        return F.mse_loss(model(batch).float(), batch)


MODELS = {"llama": Llama(), "qwen2": Qwen2(), "wan": Wan(), "encoder": Encoder()}
