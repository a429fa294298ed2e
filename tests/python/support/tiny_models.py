"""Tiny transformers models, their batches, and a comparison with one process."""

import os
from unittest import mock

import torch
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM

import seqsync.torch
from support.parity import assert_close, assert_same_gradients
from support.versions import has

VOCABULARY = 97
TINY = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
WINDOW = {"sliding_window": 50, "layer_types": ["sliding_attention", "full_attention"]}
NO_DROPOUT = {"attn_pdrop": 0, "resid_pdrop": 0, "embd_pdrop": 0}
DECODERS = {
    "gpt2": NO_DROPOUT,
    "llama": {"tie_word_embeddings": True},
    "qwen2": {"use_sliding_window": True, **WINDOW},
    "gemma3_text": WINDOW,
    "mixtral": {"num_local_experts": 4},
    "gpt_neox": {},
}
# Large weights give logits that are large enough for the options to matter.
LARGE = {"initializer_range": 0.15}
LATENT = {"q_lora_rank": 16, "kv_lora_rank": 16, "qk_nope_head_dim": 4, "qk_rope_head_dim": 8}
WITH_OPTIONS = {
    "gemma2": {"attn_logit_softcapping": 0.5, "query_pre_attn_scalar": 8, **WINDOW, **LARGE},
    "gpt_oss": {"num_local_experts": 4, "num_experts_per_tok": 2, **WINDOW, **LARGE},
    "deepseek_v3": {"v_head_dim": 6, "num_key_value_heads": 4, **LATENT, **LARGE},
    "bloom": {"hidden_size": 24, "num_attention_heads": 6, **LARGE},
    "mpt": {"hidden_size": 24, "num_attention_heads": 6, "attn_config": {"clip_qkv": 1.0}, **LARGE},
}
PACKS = has("torch", "2.6") or has("transformers", "5.0")
LABELS_PADDING = has("torch", "2.5")


def tiny(kind="llama", auto=AutoModelForCausalLM, **options):
    torch.manual_seed(0)
    config = AutoConfig.for_model(kind, **TINY | (DECODERS | WITH_OPTIONS).get(kind, {}) | options)
    if not has("torch", "2.5") and getattr(config, "sliding_window", None):
        config._attn_implementation = "eager"  # transformers fails to build sdpa's mask
    return auto.from_config(config).train()


def text(samples, tokens, left=(), right=()):
    """A batch in which sample i has `left[i]` and `right[i]` tokens of padding."""
    ids = torch.randint(3, VOCABULARY, (samples, tokens))
    if not left and not right:
        return {"input_ids": ids, "labels": ids}
    mask = torch.ones_like(ids)
    for row, count in enumerate(left):
        mask[row, :count] = 0
    for row, count in enumerate(right):
        mask[row, tokens - count :] = 0
    labels = ids.where(mask > 0, -100)
    for row, count in enumerate(() if LABELS_PADDING else left):
        labels[row, count] = -100
    return {"input_ids": ids * mask, "attention_mask": mask, "labels": labels}


def labelled_padding():
    """A batch whose last token of left padding predicts a label."""
    batch = text(1, 40, left=(3,))
    batch["labels"][0, 3] = batch["input_ids"][0, 3]
    return batch


def packed(*lengths):
    positions = torch.cat([torch.arange(n) for n in lengths]).unsqueeze(0)
    return {**text(1, sum(lengths)), "position_ids": positions, "use_cache": False}


def skipping_padding():
    """A block or a decorator, in which the logits of padding may be zeros."""
    return mock.patch.dict(os.environ, SEQSYNC_SKIP_PADDING="1")


def compare(model, reference, batch, skips=True):
    with skipping_padding():
        actual, expected = model(**batch), reference(**batch)
    if expected.logits.shape[:2].numel() >= 16:  # fewer tokens are not split
        assert seqsync.torch.explain(model).split_share > 0
    real = batch.get("attention_mask", torch.ones(expected.logits.shape[:2])) > 0
    assert_close(actual.loss, expected.loss)
    assert_close(actual.logits[real], expected.logits[real])
    predicts = nn.functional.pad(batch["labels"][:, 1:] != -100, (0, 1))
    assert not (skips and actual.logits[~real & ~predicts].any())
    actual.loss.backward()
    expected.loss.backward()
    worst = assert_same_gradients(model, reference)
    model.zero_grad()
    reference.zero_grad()
    return worst
