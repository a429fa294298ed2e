"""Tiny diffusion transformers, and a comparison with one process."""

import diffusers
import pytest
import torch
from torch.nn import functional as F

from support.parity import assert_close, assert_same_gradients
from support.versions import has


@pytest.fixture(autouse=True)
def attention_of_pytorch_2_4(monkeypatch):
    """diffusers passes an argument that PyTorch 2.4 lacks, also without seqsync."""

    def without_gqa(*args, enable_gqa=False, attention=F.scaled_dot_product_attention, **kwargs):
        assert not enable_gqa
        return attention(*args, **kwargs)

    if not has("torch", "2.5"):
        monkeypatch.setattr(F, "scaled_dot_product_attention", without_gqa)


def wan():
    model = diffusers.WanTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=12,
        in_channels=4,
        out_channels=4,
        text_dim=16,
        freq_dim=16,
        ffn_dim=32,
        num_layers=2,
    )

    def inputs(samples, side, words):
        return {
            "hidden_states": torch.randn(samples, 4, side, 2 * side, 2 * side),
            "timestep": torch.randint(1000, (samples,)),
            "encoder_hidden_states": torch.randn(samples, words, 16),
        }

    return model, inputs


def flux():
    model = diffusers.FluxTransformer2DModel(
        in_channels=4,
        num_layers=1,
        num_single_layers=2,
        attention_head_dim=16,
        num_attention_heads=2,
        joint_attention_dim=16,
        pooled_projection_dim=8,
        axes_dims_rope=(4, 6, 6),
    )

    def inputs(samples, side, words):
        return {
            "hidden_states": torch.randn(samples, side**3, 4),
            "encoder_hidden_states": torch.randn(samples, words, 16),
            "pooled_projections": torch.randn(samples, 8),
            "timestep": torch.rand(samples),
            "img_ids": torch.randint(9, (side**3, 3)).float(),
            "txt_ids": torch.zeros(words, 3),
        }

    return model, inputs


def predict(model, batch):
    output = model(**batch)
    return output if isinstance(output, torch.Tensor) else output.sample


def compare(model, reference, batch):
    outputs = [predict(m, batch) for m in (model, reference)]
    assert type(outputs[0]) is torch.Tensor
    assert_close(*outputs)
    sum(output.square().mean() for output in outputs).backward()
    assert_same_gradients(model, reference)
