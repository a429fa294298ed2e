"""The layers of a call share one search for the script's code, which must not hide a patch."""

import functools
from unittest import mock

import pytest
import torch
from parity import assert_close, pair
from tiny_models import compare, text, tiny
from torch import nn
from torch.nn import functional as F
from transformers.models.llama import modeling_llama as llama

from _models.test_patches import patching

pytestmark = pytest.mark.oldest


def with_patch(owner, name, forward, *args, **kwargs):
    with patching(owner, name):
        return forward(*args, **kwargs)


def patched_in_last_layer():
    for owner, name in ((llama, "repeat_kv"), (F, "linear"), (F, "silu"), (nn.Linear, "forward")):
        models = pair(tiny(attn_implementation="eager"))
        for model in models:
            _, *_, last = model.model.layers
            last.forward = functools.partial(with_patch, owner, name, last.forward)
        compare(*models, text(1, 40))


def test_a_patch_that_begins_between_two_layers_runs(ranks):
    ranks(patched_in_last_layer)


def patched_method():
    model, reference = pair(nn.Sequential(nn.Linear(8, 8), nn.Flatten(0, 1)))
    x, flatten = torch.randn(1, 64, 8), torch.Tensor.flatten

    def doubling(self, *args):
        return flatten(self, *args) * (2 if self.shape == x.shape else 1)

    with mock.patch.object(torch.Tensor, "flatten", doubling):
        assert_close(model(x), reference(x))


def test_a_patch_of_a_tensor_method_runs_once(ranks):
    ranks(patched_method)
