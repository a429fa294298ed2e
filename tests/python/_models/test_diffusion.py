"""`parallelize` on diffusion transformers, against one process."""

import importlib
import math
import os
import sys
import types
from unittest import mock

import diffusers
import pytest
import torch
from diffusers.models.attention_dispatch import dispatch_attention_fn
from parity import assert_close, assert_same_gradients, error, gradient, pair
from torch import nn
from torch.nn import functional as F
from versions import has, needs

import seqsync.torch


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


def ltx():
    """Its plan splits the keys of cross-attention and their padding mask too."""
    model = diffusers.LTXVideoTransformer3DModel(
        in_channels=4,
        out_channels=4,
        num_attention_heads=2,
        attention_head_dim=12,
        cross_attention_dim=24,
        num_layers=2,
        caption_channels=16,
    )

    def inputs(samples, side, words):
        return {
            "hidden_states": torch.randn(samples, side**3, 4),
            "encoder_hidden_states": torch.randn(samples, words, 16),
            "timestep": torch.randint(1000, (samples,)),
            "encoder_attention_mask": (torch.arange(words) % 3 == 0).expand(samples, -1),
            **dict.fromkeys(("num_frames", "height", "width"), side),
        }

    return model, inputs


def open_sora():
    """The checkout's own files, with stand-ins for the packages that need CUDA."""
    root = os.path.join(os.environ["OPENSORA"], "opensora")
    for name in ("opensora", "opensora.models", "opensora.models.mmdit", "opensora.utils"):
        sys.modules[name] = types.ModuleType(name)  # their __init__ files import every model
        sys.modules[name].__path__ = [os.path.join(root, *name.split(".")[1:])]
    absent = (
        "flash_attn liger_kernel liger_kernel.ops liger_kernel.ops.rope liger_kernel.ops.rms_norm "
        "colossalai colossalai.utils opensora.registry opensora.utils.ckpt"
    )
    sys.modules.update({name: mock.MagicMock() for name in absent.split()})
    sys.modules["flash_attn"].flash_attn_func = lambda *qkv: F.scaled_dot_product_attention(
        *(x.transpose(1, 2) for x in qkv)
    ).transpose(1, 2)
    norm = sys.modules["liger_kernel.ops.rms_norm"].LigerRMSNormFunction
    norm.apply = lambda x, scale, eps, *_: F.rms_norm(x, scale.shape, scale, eps)
    torch.compiler.set_stance("force_eager")
    source = importlib.import_module("opensora.models.mmdit.model")
    config = source.MMDiTConfig(
        *(None, None, 4, 8, 16, 32, 2.0, 2, 2, 2, [4, 6, 6], 10_000, True, False), cond_embed=True
    )
    model = source.MMDiTModel(config)
    checkpointing = sys.modules["opensora.acceleration.checkpoint"]
    model.enable_gradient_checkpointing = lambda: checkpointing.set_grad_checkpoint(model)

    def inputs(samples, side, words):
        return {
            "img": torch.randn(samples, side**3, 4),
            "img_ids": torch.randint(9, (samples, side**3, 3)).float(),
            "txt": torch.randn(samples, words, 16),
            "txt_ids": torch.zeros(samples, words, 3),
            "timesteps": torch.rand(samples),
            "y_vec": torch.randn(samples, 8),
            "cond": torch.randn(samples, side**3, 8),
        }

    return model, inputs


def predict(model, batch):
    output = model(**batch)
    return output if isinstance(output, torch.Tensor) else output.sample


def training(build):
    torch.manual_seed(0)
    model, inputs = build()
    model, reference = pair(model)
    worst = 0
    for step, sizes in enumerate([(1, 4, 7), (2, 3, 2), (1, 1, 1), (1, 3, 9), (2, 5, 11)]):
        if step == 4:
            model.enable_gradient_checkpointing()
        batch = inputs(*sizes)
        wanted = [x.requires_grad_() for x in batch.values() if getattr(x, "ndim", 0) > 2][:3]
        results = []
        for m in (model, reference):
            m.zero_grad()
            output = predict(m, batch)
            output.square().mean().backward()
            results.append([output, *(x.grad for x in wanted)])
            for x in wanted:
                x.grad = None
        for actual, expected in zip(*results, strict=True):
            assert_close(actual, expected)
        worst = max(worst, assert_same_gradients(model, reference))
    batches = batch, inputs(1, 1, 1), inputs(1, 3, 4)  # the second is too short to split
    for m in (model, reference):
        m.zero_grad()
        math.prod(predict(m, batch).square().mean() for batch in batches).backward()
    assert_same_gradients(model, reference)
    assert model._seqsync.context._layers.total() >= 2  # attention went through the daemons
    with torch.no_grad():
        for _ in range(2):
            assert_close(predict(model, batch), predict(reference, batch))
    return worst


@pytest.mark.parametrize(
    "build, nodes, workers",
    [
        pytest.param(wan, 2, 3, marks=pytest.mark.oldest),
        pytest.param(flux, 3, 4, marks=pytest.mark.oldest),
        pytest.param(ltx, 1, 2, marks=needs("diffusers", "0.36", "LTX")),
    ],
)
def test_diffusers(ranks, build, nodes, workers):
    ranks(training, build, nodes=nodes, workers=workers)


@pytest.mark.skipif("OPENSORA" not in os.environ, reason="OPENSORA names no Open-Sora checkout")
def test_open_sora(ranks):
    print("relative gradient error:", ranks(training, open_sora, nodes=2, workers=3)[0])


def key_padding_mask():
    model, inputs = flux()
    mask = {"attention_mask": (torch.arange(12) != 3).view(1, 1, 1, 12)}
    batch = inputs(1, 2, 4) | {"joint_attention_kwargs": mask}
    assert predict(model, batch).isfinite().all()
    for check in (True, False):
        with pytest.raises(seqsync.UnsupportedError, match="attention mask .* _cp_plan does not"):
            seqsync.torch.parallelize(flux()[0], check=check)(**batch)


def test_a_mask_that_the_plan_does_not_split_is_refused(ranks):
    ranks(key_padding_mask)


class Dropping:
    """A processor of Flux's attention with dropout, which none of diffusers' own has."""

    _parallel_config = None

    def options(self, attn, x):
        return {"dropout_p": 0.3 if attn.training else 0}

    def __call__(
        self, attn, hidden_states, encoder_hidden_states, attention_mask, image_rotary_emb
    ):
        streams = [x for x in (encoder_hidden_states, hidden_states) if x is not None]
        x = torch.cat(streams, 1)
        out = dispatch_attention_fn(
            *(f(x).unflatten(2, (attn.heads, -1)) for f in (attn.to_q, attn.to_k, attn.to_v)),
            **self.options(attn, x),
            parallel_config=self._parallel_config,
        ).flatten(2)
        return out if len(streams) == 1 else out.split([x.shape[1] for x in streams], 1)[::-1]


class Masking(Dropping):
    """Hides keys by their own values, so that the mask is split with them."""

    def options(self, attn, x):
        return {"attn_mask": (x[:, :, 0] > -0.5)[:, None, None]}


def masked_and_checkpointed():
    torch.manual_seed(0)
    model, inputs = flux()
    for block in (*model.transformer_blocks, *model.single_transformer_blocks):
        block.attn.processor = Masking()
    model, reference = pair(model)
    batch = inputs(1, 3, 4)
    for m in (model, reference):
        m.enable_gradient_checkpointing()
        predict(m, batch).square().mean().backward()
    assert_same_gradients(model, reference)


def test_recomputation_is_split_where_all_attention_has_a_mask(ranks):
    ranks(masked_and_checkpointed)


def attention_dropout():
    results = []
    for checkpointed in (False, True):
        torch.manual_seed(0)
        model, inputs = flux()
        for block in (*model.transformer_blocks, *model.single_transformer_blocks):
            block.attn.processor = Dropping()
        seqsync.torch.parallelize(model)
        if checkpointed:
            model.enable_gradient_checkpointing()
        batch, steps = inputs(2, 3, 7), []
        for _ in range(2):
            model.zero_grad()
            predict(model, batch).square().mean().backward()
            steps.append(gradient(model))
        assert error(*steps) > 1e-4
        results.append(torch.cat(steps))
    assert_close(*results)
    return results[0].tolist()


@needs("diffusers", "0.36", "a processor of one's own")
@pytest.mark.slow
def test_attention_dropout_is_the_same_on_any_ranks(ranks):
    assert_close(*(torch.tensor(ranks(attention_dropout, workers=n)[0]) for n in (1, 3)))


def without_plans():
    with pytest.raises(seqsync.UnsupportedError, match="need diffusers 0.36"):
        seqsync.torch.parallelize(ltx()[0])
    model, inputs = flux()
    model.transformer_blocks[0].attn.processor = Dropping()
    with pytest.raises(seqsync.UnsupportedError, match="Dropping; it needs diffusers 0.36"):
        seqsync.torch.parallelize(model, check=False)(**inputs(1, 3, 4))


@pytest.mark.oldest
@pytest.mark.skipif(has("diffusers", "0.36"), reason="only diffusers 0.35 has no plans")
def test_what_needs_a_later_diffusers_says_so(ranks):
    ranks(without_plans)


def per_rank_batches():
    torch.manual_seed(0)
    model, inputs = wan()
    model, reference = pair(model, per_rank_batches=True)
    batches, rank = [inputs(1, 3, 5), inputs(2, 3, 5)], seqsync.torch.rank()
    output, expected = predict(model, batches[rank]), [predict(reference, b) for b in batches]
    assert_close(output, expected[rank])
    output.square().mean().backward()
    (sum(x.square().mean() for x in expected) / 2).backward()
    assert_same_gradients(model, reference)
    with pytest.raises(seqsync.UnsupportedError, match="samples of one shape"):
        model(**inputs(1, 3 + rank, 5))


def test_per_rank_batches(ranks):
    ranks(per_rank_batches)


class Centered(nn.Module):
    def forward(self, x):
        return x - x.mean(1, keepdim=True)


def mixing():
    torch.manual_seed(0)
    model, inputs = flux()
    model.single_transformer_blocks[1].act_mlp = Centered()
    with pytest.raises(seqsync.UnsupportedError, match=r"blocks.1.act_mlp \(Centered\) is off"):
        seqsync.torch.parallelize(model)(**inputs(1, 4, 7))
    model, inputs = flux()
    seqsync.torch.parallelize(model.bfloat16())(
        **{k: x.bfloat16() for k, x in inputs(1, 4, 7).items()}
    )


def test_mixing_outside_attention_is_refused_and_bf16_rounding_is_not(ranks):
    ranks(mixing)
