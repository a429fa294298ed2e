"""The layers of a call share one search for the script's code, which must not hide a patch."""

import functools
from unittest import mock

import pytest
import torch
from support.models.scripts import patching
from support.parity import assert_close, pair
from support.tiny_models import compare, text, tiny
from torch import nn
from torch.nn import functional as F
from transformers.models.llama import modeling_llama as llama

import seqsync.torch
from seqsync.torch._sharded.interop import unpatched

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


@pytest.mark.prerelease
def test_a_patch_that_begins_between_two_layers_runs(ranks):
    ranks(patched_in_last_layer)


class Uses(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        padded = F.pad(y, (0, 0, 1, 1)).unflatten(2, (2, 4))
        return padded.sum(1) + F.l1_loss(y, x)


def doubling(original):
    def wrapper(x, *args, **kwargs):
        return original(x, *args, **kwargs) * (2 if x.is_floating_point() else 1)

    return wrapper


def patched_functions():
    torch.manual_seed(0)
    model, reference = pair(Uses(8, 8))
    x = torch.randn(1, 64, 8)
    for owner, name in (
        (F, "pad"),
        (F, "l1_loss"),
        (torch.Tensor, "sum"),
        (torch.Tensor, "unflatten"),
    ):
        wrapper = doubling(getattr(owner, name))
        for before_import in ({}, {name: wrapper}):
            with (
                mock.patch.object(owner, name, wrapper),
                mock.patch.dict(unpatched._AT_IMPORT[owner], before_import),
            ):
                actual, expected = model(x), reference(x)
            assert_close(actual, expected)
            assert not seqsync.torch.explain(model).gathers


def test_a_patch_of_one_of_pytorchs_functions_runs_once(ranks):
    ranks(patched_functions)
