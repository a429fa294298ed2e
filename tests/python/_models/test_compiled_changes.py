"""A compiled layer that changes in the middle of training keeps the gradients of one process."""

import contextlib
import functools
import random
from unittest import mock

import pytest
import torch
from support.parity import assert_same_gradients, pair
from support.versions import needs
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from seqsync.torch import explain

pytestmark = [pytest.mark.prerelease, needs("torch", "2.16", "sharing graphs between layers")]


class Layer(nn.Module):
    """Its `gate` passes from the first stretch to the last."""

    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(8)
        self.qkv = nn.Linear(8, 24)
        self.out = nn.Linear(8, 8)

    def forward(self, x):
        gate = x.sigmoid()
        q, k, v = self.qkv(self.norm(x)).unflatten(2, (3, 2, 4)).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2)
        return x + self.extra(F.silu(self.out(y)), gate)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 8)
        self.layers = nn.ModuleList(Layer() for _ in range(3))

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            x = self.run(layer, x)
        return x.square().mean()


def gated(y, gate):
    return y * gate


def mixes_the_gate(y, gate):
    return y * gate.mean(1, keepdim=True) + gate


def writes_under_a_view(y, gate):
    view = gate[..., 4:]
    mean = y.mean(1, keepdim=True)
    y = y + gate[..., :1]
    y[:, 1::3] = 0
    return y * view.mean(-1, keepdim=True) + mean


def hooks_a_used_tensor(y, gate):
    earlier = y * gate
    y.register_hook(lambda grad: grad - grad.mean(1, keepdim=True))
    return y + earlier


def draws_in_python(y, gate):
    return y * gate * random.random()


def attribute(model):
    return mock.patch.object(model.layers[2].norm, "eps", 0.5)


def patched_function(_):
    silu = F.silu
    return mock.patch.object(F, "silu", lambda x: silu(x).flip(1))


def patched_method(_):
    sigmoid = torch.Tensor.sigmoid
    return mock.patch.object(torch.Tensor, "sigmoid", lambda x: sigmoid(x).flip(1))


def parameter_hook(model):
    return model.layers[2].out.weight.register_hook(lambda grad: grad / grad.norm())


CHANGES = [
    {},
    {"extra": mixes_the_gate},
    {"extra": writes_under_a_view},
    {"extra": hooks_a_used_tensor},
    {"extra": draws_in_python},
    {"around": attribute},
    {"around": patched_function},
    {"around": patched_method},
    {"around": parameter_hook},
    {"run": functools.partial(checkpoint, use_reentrant=False)},
]


def step(model, x, extra=gated, around=contextlib.nullcontext, run=lambda layer, x: layer(x)):
    model.run = run
    for layer in model.layers:
        layer.extra = extra
    model.zero_grad()
    random.seed(0)
    with around(model):
        model(x).backward()


@torch._dynamo.config.patch(recompile_limit=32)
def changes():
    torch.manual_seed(0)
    model, reference = pair(Model())
    for layer in model.layers:
        layer.compile(backend="eager")
    for change in CHANGES:
        for _ in range(2):  # steps 1, 2, 4 and so on count activations, and wrap every result
            x = torch.randn(1, 40, 4)  # with two samples, a rank would have all tokens of one
            step(model, x, **change)
            step(reference, x, **change)
            assert_same_gradients(model, reference)
        assert sum(graph.calls for graph in explain(model).compiled if graph.stretches) >= 3, change


def test_changes_between_steps(ranks):
    ranks(changes)
