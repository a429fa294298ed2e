"""What scripts do to a model: they patch it, add modules, and call its parts."""

import functools
from unittest import mock

import torch
from torch import nn
from torch.nn import functional as F


class Applies(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def mixing(function, axis=-2):
    """Looks like `function`, and adds each token's result to that of the next."""

    @functools.wraps(function)
    def patch(*args, **kwargs):
        result = function(*args, **kwargs)
        if isinstance(result, tuple):
            first, *others = result
            return first + first.roll(1, 1), *others
        return result + result.roll(1, axis)

    return patch


def patching(owner, name, axis=-2):
    return mock.patch.object(owner, name, mixing(getattr(owner, name), axis))


def own_loss(logits, batch):
    return F.cross_entropy(logits[:, :-1].mT, batch["labels"][:, 1:])


def through_backbone(model, batch):
    return own_loss(model.lm_head(model.model(batch["input_ids"]).last_hidden_state), batch)


def through_layers(model, batch):
    x = model.model.embed_tokens(batch["input_ids"])
    rotary = model.model.rotary_emb(x, torch.arange(x.shape[1])[None])
    for layer in model.model.layers:
        x = layer(x, attention_mask=None, position_embeddings=rotary)
    return own_loss(model.lm_head(x), batch)
