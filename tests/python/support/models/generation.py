"""Prompts for `generate`, and a comparison with one process."""

import contextlib
import warnings

import torch

from seqsync.errors import SeqsyncWarning
from seqsync.torch import explain, local_part, split
from support.parity import assert_close, pair
from support.tiny_models import LARGE, text, tiny

TOKENS = 253  # the new tokens cross the end of a page
OPTIONS = {
    "max_new_tokens": 6,
    "eos_token_id": None,
    "return_dict_in_generate": True,
    "output_logits": True,
}


def prompt(samples=1, tokens=TOKENS, left=()):
    ids = text(samples, tokens, left)["input_ids"]
    return {"input_ids": ids, "attention_mask": (ids > 0).long()}


def share(cache):
    keys = cache.layers[-1].keys
    return local_part(keys).numel() / keys.numel()


@contextlib.contextmanager
def no_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", SeqsyncWarning)
        yield


def assert_same(actual, expected):
    assert torch.equal(actual.sequences, expected.sequences)
    assert_close(torch.stack(actual.logits), torch.stack(expected.logits))


def compare(model, reference, batch, **options):
    with split(model):
        actual = model.generate(**batch, **OPTIONS | options)
    expected = reference.generate(**batch, **OPTIONS | options)
    assert_same(actual, expected)
    return actual, expected


@no_warning()
def converse(model, reference, batch, turns=(3, 120)):
    """Generates, and passes the cache again with a further prompt for each of `turns`."""
    actual, expected = compare(model, reference, batch)
    assert share(actual.past_key_values) < 0.6
    assert explain(model).split_share > 0.9
    for tokens in turns:
        mask = batch["attention_mask"]
        ids = torch.cat([expected.sequences, prompt(len(mask), tokens)["input_ids"]], 1)
        mask = torch.nn.functional.pad(mask, (0, ids.shape[1] - mask.shape[1]), value=1)
        options = OPTIONS | {"input_ids": ids, "attention_mask": mask}
        with split(model):
            actual = model.generate(**options, past_key_values=actual.past_key_values)
        expected = reference.generate(**options, past_key_values=expected.past_key_values)
        assert_same(actual, expected)
        assert share(actual.past_key_values) < 0.6
        assert explain(model).split_share > 0.9


def models(kind="llama", attention=None, **options):
    model = tiny(kind, **LARGE).eval()
    if attention:
        model.config._attn_implementation = attention
    return pair(model, **options)
