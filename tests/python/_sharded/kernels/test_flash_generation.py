"""Generation with FlashAttention on a sharded cache. One process runs the kernels' stand-ins."""

import pytest


def conversations():
    from support.models.generation import converse, prompt
    from support.parity import pair
    from support.tiny_models import LARGE, tiny
    from transformers import modeling_flash_attention_utils

    for name, kind in ("flash_attention_3", "gemma2"), ("flash_attention_4", "gpt_oss"):
        modeling_flash_attention_utils.lazy_import_flash_attention(name)
        model = tiny(kind, **LARGE).eval()
        model.config._attn_implementation_internal = name
        model, reference = pair(model)
        converse(model, reference, prompt())
        converse(model, reference, prompt(2, left=(230,)))


@pytest.mark.thorough
def test_padding_windows_softcaps_and_sinks(libraries):
    libraries.ranks(conversations, imports=["support.tiny_models"])
