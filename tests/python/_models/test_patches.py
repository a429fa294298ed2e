"""A script's patches of transformers run, on tensors that have the shapes of one process."""

import functools
from unittest import mock

import pytest
import torch
import transformers
from support.models.scripts import mixing, patching
from support.parity import assert_close, pair
from support.tiny_models import compare, text, tiny
from support.versions import has
from torch import nn
from torch.nn import functional as F
from transformers import masking_utils
from transformers.models.bloom import modeling_bloom as bloom
from transformers.models.llama import modeling_llama as llama
from transformers.models.mixtral import modeling_mixtral as mixtral
from transformers.models.mpt import modeling_mpt as mpt

pytestmark = pytest.mark.oldest


def built(kind):
    if kind == "eager":
        return tiny(attn_implementation="eager")
    return tiny(kind)


def before_and_after(kind, patch):
    batch = text(2, 40, right=(0, 7))
    earlier = pair(built(kind))
    compare(*earlier, batch, skips=kind in ("llama", "eager"))
    with patch:
        later = pair(built(kind))
        compare(*earlier, batch, skips=False)
        compare(*later, text(1, 40))
    compare(*later, batch, skips=kind in ("llama", "eager"))


def classes_and_functions():
    before_and_after("eager", patching(llama, "eager_attention_forward"))
    before_and_after("eager", patching(llama, "repeat_kv"))
    before_and_after("llama", patching(F, "scaled_dot_product_attention"))
    for kind in (llama.LlamaMLP, llama.LlamaRMSNorm, llama.LlamaAttention, nn.Linear):
        before_and_after("llama", patching(kind, "forward"))
    before_and_after("llama", patching(type(tiny().model.layers[0].mlp.act_fn), "forward"))
    if has("transformers", "5.0"):
        before_and_after("mixtral", patching(mixtral.MixtralExperts, "forward"))


@pytest.mark.prerelease
def test_patched_classes_and_functions(ranks):
    ranks(classes_and_functions)


def alibi():
    before_and_after("bloom", patching(bloom.BloomAttention, "forward"))
    before_and_after("bloom", patching(bloom, "dropout_add"))
    before_and_after("bloom", patching(bloom.BloomModel, "build_alibi_tensor", -1))
    before_and_after("mpt", patching(mpt.MptAttention, "forward"))
    before_and_after("mpt", patching(mpt, "build_mpt_alibi_tensor", 0))


@pytest.mark.prerelease
def test_patched_attention_and_bias_of_bloom_and_mpt(ranks):
    ranks(alibi)


def registered():
    functions = transformers.AttentionInterface._global_mapping
    before_and_after("llama", mock.patch.dict(functions, sdpa=mixing(functions["sdpa"])))

    @functools.wraps(masking_utils.eager_mask)
    def mirrored(**options):
        return masking_utils.eager_mask(**options).flip(-1)

    builders = transformers.AttentionMaskInterface._global_mapping
    before_and_after("eager", mock.patch.dict(builders, eager=mirrored))

    @functools.wraps(masking_utils.causal_mask_function)
    def dilated(sample, head, query, key):
        return (key <= query) & ((query - key) % 2 == 0)

    before_and_after("eager", mock.patch.object(masking_utils, "causal_mask_function", dilated))


@pytest.mark.prerelease
def test_registered_attention_and_mask_functions(ranks):
    ranks(registered)


def instances():
    for name in ("mlp", "mlp.act_fn", "input_layernorm"):
        models = pair(tiny())
        for model in models:
            module = model.model.layers[0].get_submodule(name)
            module.forward = mixing(module.forward)
        compare(*models, text(2, 40, right=(0, 7)), skips=False)


def test_patched_instances(ranks):
    ranks(instances)


def patched_later():
    class Block(torch.nn.Sequential):
        pass

    model, reference = pair(torch.nn.Sequential(Block(torch.nn.Linear(8, 8))))
    Block.forward = lambda self, x: self[0](x).cumsum(1)
    x = torch.randn(1, 64, 8)
    assert_close(model(x), reference(x))


@pytest.mark.prerelease
def test_the_class_of_any_module_may_be_patched_after_parallelize(ranks):
    ranks(patched_later)
