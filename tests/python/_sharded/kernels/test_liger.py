"""Liger's kernels in a model, and on tensors that they must not overwrite."""

import os
from unittest import mock

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair

import seqsync.torch
from seqsync.torch._samples.sample import Sample

LIGER = "liger_kernel.transformers"


def patched_llama(kind):
    """Returns the number of rows for which this rank has computed the head."""
    from liger_kernel.ops import fused_linear_cross_entropy as fused
    from liger_kernel.transformers import apply_liger_kernel_to_llama
    from support.tiny_models import packed, text, tiny

    os.environ["SEQSYNC_SKIP_PADDING"] = "1"
    model, reference = pair(with_noise(tiny(num_hidden_layers=1)))
    apply_liger_kernel_to_llama(model=model)  # as Trainer does, after `parallelize`
    apply_liger_kernel_to_llama(model=reference)
    batch = {
        "right": text(2, 14, right=(0, 8)),
        "left": text(2, 14, left=(0, 8)),  # the last token of the padding predicts a label
        "packed": packed(9, 4, 7) | {"num_items_in_batch": torch.tensor(19)},
    }[kind]

    expected = reference(**batch).loss
    expected.backward()
    forward = fused.fused_linear_cross_entropy_forward
    with mock.patch.object(fused, forward.__name__, wraps=forward) as spy:
        actual = model(**batch).loss
    actual.backward()
    report = seqsync.torch.explain(model)
    assert not report.gathers and not report.kernels, str(report)
    assert_close(actual, expected)
    assert_same_gradients(model, reference)
    return sum(len(call.kwargs["_input"]) for call in spy.call_args_list)


@torch.no_grad()
def with_noise(model):
    for parameter in model.parameters():
        parameter += 0.2 * torch.randn_like(parameter)
    return model


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["packed-20"])
@pytest.mark.parametrize("kind, tokens", [("right", 20), ("left", 21), ("packed", 20)])
def test_a_patched_llama_computes_each_token_once(libraries, kind, tokens):
    imports = [
        f"{LIGER}.monkey_patch",
        "transformers.models.llama.modeling_llama",
        "support.tiny_models",
    ]
    assert sum(libraries.ranks(patched_llama, kind, imports=imports)) == tokens


def rotated_and_original(library, draw):
    """With one token on each rank, the shards are contiguous in the kernel's order too."""
    q = draw.tokens(1, 2, 3, 8, axis=2)
    k = draw.tokens(1, 2, 3, 8, axis=2)
    angles = draw.integers(100, 3, 8)
    rotated = library.liger_rotary_pos_emb(q, k, angles.cos(), angles.sin(), torch.arange(3))
    return *rotated, q, k


def norm_with_a_shared_gradient(library, draw):
    residual = draw.tokens(1, 8, 3, axis=2) * 2
    y = draw.layer(lambda: library.LigerRMSNorm(8))(draw.tokens(1, 3, 8))
    return residual + y.transpose(1, 2)


@pytest.mark.prerelease
@pytest.mark.parametrize("function", [rotated_and_original, norm_with_a_shared_gradient])
def test_values_that_survive_in_one_process_are_not_overwritten(libraries, function):
    libraries.assert_split(Sample(LIGER, function), workers=3)
