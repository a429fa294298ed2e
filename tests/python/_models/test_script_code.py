"""The layers of a call share one search for the script's code, which must not hide a patch."""

import functools

import pytest
from parity import pair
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
    for owner, name in ((llama, "repeat_kv"), (F, "linear"), (nn.Linear, "forward")):
        models = pair(tiny(attn_implementation="eager"))
        for model in models:
            _, *_, last = model.model.layers
            last.forward = functools.partial(with_patch, owner, name, last.forward)
        compare(*models, text(1, 40))


def test_a_patch_that_begins_between_two_layers_runs(ranks):
    ranks(patched_in_last_layer)
