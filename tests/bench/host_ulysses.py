"""Llama and Wan with Ulysses written by hand: the least host time that a split layer can cost.

Each rank runs the plain model on a contiguous part of the tokens. Attention takes one all-to-all
for Q, K and V together and one for its output. One all-reduce adds the gradients after the pass.
"""

import contextlib
from unittest import mock

import torch
import torch.distributed as dist
from host_models import Llama, Wan
from torch.nn import functional as F

_plain_attention = F.scaled_dot_product_attention
_IGNORED = -100  # the label of a token without a loss


def _transpose_ranks(x):
    result = x.new_empty(x.shape)
    dist.all_to_all_single(result, x.contiguous())
    return result


class _AllToAll(torch.autograd.Function):
    """Sends `x[r]` to rank r."""

    @staticmethod
    def forward(_ctx, x):
        return _transpose_ranks(x)

    @staticmethod
    def backward(_ctx, gradient):
        return _transpose_ranks(gradient)


def _attention(query, key, value, **options):
    """Of one sample, as [1, heads, tokens of this rank, head size]."""
    _, heads, tokens, size = query.shape
    if key.shape[2] != tokens:  # cross-attention, whose text every rank has
        return _plain_attention(query, key, value, **options)
    ranks = dist.get_world_size()
    by_rank = [x.view(ranks, -1, tokens, size) for x in (query, key, value)]
    arrived = _AllToAll.apply(torch.cat(by_rank, 1))
    whole = arrived.transpose(0, 1).reshape(1, -1, ranks * tokens, size)
    output = _plain_attention(*whole.split([x.shape[1] for x in by_rank], 1), **options)
    leaving = output.view(-1, ranks, tokens, size).transpose(0, 1)
    return _AllToAll.apply(leaving).view(1, heads, tokens, size)


def _mine(x, axis):
    return x.chunk(dist.get_world_size(), axis)[dist.get_rank()]


def _llama_loss(model, batch):
    ids = batch["input_ids"]
    labels = F.pad(ids[0, 1:], (0, 1), value=_IGNORED)
    output = model(input_ids=_mine(ids, 1), position_ids=_mine(batch["position_ids"], 1))
    return F.cross_entropy(output.logits[0], _mine(labels, 0), reduction="sum") / (len(labels) - 1)


def _wan_loss(model, batch):
    video = batch["hidden_states"]
    rotations = [_mine(x, 1) for x in model.rope(video)]
    with mock.patch.object(model.rope, "forward", lambda _: rotations):
        output = model(**batch | {"hidden_states": _mine(video, 2)})
    return output.sample.square().sum() / video.numel()


def loss_share(family, model, batch):
    """Returns the part of the loss that this rank's tokens cause."""
    return {Llama: _llama_loss, Wan: _wan_loss}[family](model, batch)


@contextlib.contextmanager
def attention_across_ranks():
    """Without this, `loss_share` is a plain model on as many tokens as one rank has."""
    with mock.patch.object(F, "scaled_dot_product_attention", _attention):
        yield


def add_gradients(model):
    gradients = [parameter.grad.view(-1) for parameter in model.parameters()]
    total = torch.cat(gradients)
    dist.all_reduce(total)
    torch.split_with_sizes_copy(total, list(map(len, gradients)), out=gradients)
