"""With sizes that the ranks do not divide, tokens get equal shares and then stay where they are."""

import contextlib
import functools
from unittest import mock

import diffusers
import pytest
import torch
from support.models.diffusion import attention_of_pytorch_2_4 as attention_of_pytorch_2_4
from support.models.diffusion import compare
from support.parity import pair
from torch import nn
from torch.nn import functional as F

import seqsync.torch
from seqsync.torch._transport.group import Group

FRAMES, ROWS, COLUMNS = 8, 5, 5  # in patches
WORDS = 17
HEADS = {"num_attention_heads": 3, "attention_head_dim": 12}
CHANNELS = {"in_channels": 4, "out_channels": 4}


def inputs(samples, **others):
    return {
        "hidden_states": torch.randn(samples, 4, FRAMES, 2 * ROWS, 2 * COLUMNS),
        "timestep": torch.randint(1000, (samples,)),
        "encoder_hidden_states": torch.randn(samples, WORDS, 16),
        **others,
    }


def wan(samples):
    sizes = {"text_dim": 16, "freq_dim": 16, "ffn_dim": 16}
    model = diffusers.WanTransformer3DModel(**HEADS, **CHANNELS, **sizes, num_layers=2)
    return model, model.blocks, inputs(samples)


def hunyuan_video(samples):
    layers = {"num_layers": 1, "num_single_layers": 1, "num_refiner_layers": 1}
    sizes = {"text_embed_dim": 16, "pooled_projection_dim": 8, "rope_axes_dim": (4, 4, 4)}
    model = diffusers.HunyuanVideoTransformer3DModel(
        **HEADS, **CHANNELS, **layers, **sizes, guidance_embeds=False
    )
    mask = (torch.arange(WORDS) < 9).expand(samples, -1)
    batch = inputs(samples, encoder_attention_mask=mask, pooled_projections=torch.randn(samples, 8))
    return model, [*model.transformer_blocks, *model.single_transformer_blocks], batch


def cogvideox(samples):
    sizes = {
        "sample_frames": 4 * FRAMES - 3,
        "sample_height": 2 * ROWS,
        "sample_width": 2 * COLUMNS,
    }
    embeddings = {"time_embed_dim": 8, "text_embed_dim": 16, "max_text_seq_length": WORDS}
    model = diffusers.CogVideoXTransformer3DModel(
        num_attention_heads=3,
        attention_head_dim=16,
        num_layers=2,
        **CHANNELS,
        **sizes,
        **embeddings,
    )
    batch = inputs(samples)
    batch["hidden_states"] = batch["hidden_states"].transpose(1, 2)
    return model, model.transformer_blocks, batch


class Layers:
    """Records the shares of the tokens that each block gets, and its collectives outside attention.

    Attention's own exchanges do not go through `Group`.
    """

    def __init__(self, blocks):
        self.shares = []
        self.collectives = []  # of each run of a block
        self._count = 0
        for block in blocks:
            block.forward = functools.partial(self._run, block.forward)

    def _run(self, forward, *args, **kwargs):
        tokens = kwargs.get("hidden_states", *args[:1])
        self.shares.append(tokens.placement.layout.counts)
        before = self._count
        try:
            return forward(*args, **kwargs)
        finally:  # a recomputation ends early
            self.collectives.append(self._count - before)

    @contextlib.contextmanager
    def counting(self):
        def counted(group, x, *args, original):
            self._count += x.is_floating_point()
            return original(group, x, *args)

        with contextlib.ExitStack() as stack:
            for name in ("exchange", "gather"):
                method = functools.partialmethod(counted, original=getattr(Group, name))
                stack.enter_context(mock.patch.object(Group, name, method))
            yield


def step(build, samples, device, **options):
    """Compares a checkpointed step with one process."""
    model, blocks, batch = build(samples)
    model, reference = pair(model.to(device), **options)
    layers = Layers(blocks)
    model.enable_gradient_checkpointing()
    with layers.counting():
        compare(model, reference, {name: x.to(device) for name, x in batch.items()})
    return layers


def videos(device, *builds):
    torch.manual_seed(0)
    for build in builds:
        layers = step(build, 1, device)
        assert max(layers.shares[0]) - min(layers.shares[0]) <= 2, layers.shares
        first, second, second_again, first_again = layers.collectives
        if build is wan:  # through the daemon, each layer gathers the keys and values of the text
            assert first == second == second_again == first_again == (device == "cpu")
        else:  # the first layer brings text and video to the plan
            assert second == second_again == 0, layers.collectives


def joint_attention_on_gpus():
    videos("cuda", hunyuan_video, cogvideox)
    _, second, second_again, _ = step(hunyuan_video, 2, "cuda").collectives
    assert second == second_again == 0


@pytest.mark.prerelease
def test_a_layer_of_wan_communicates_only_in_self_attention(gpus):
    gpus(videos, "cuda", wan, workers=3)


@pytest.mark.prerelease
def test_text_and_video_stay_on_gpus(gpus):
    gpus(joint_attention_on_gpus, workers=3)


def videos_on_cpus():
    videos("cpu", wan, hunyuan_video)
    assert step(wan, 1, "cpu", transport="device").collectives == [0] * 4


@pytest.mark.prerelease
@pytest.mark.oldest
def test_tokens_stay_on_cpus(ranks):
    ranks(videos_on_cpus, workers=3)


def compiled_context():
    torch.manual_seed(0)
    model, blocks, batch = wan(1)
    model, reference = pair(model, transport="device")
    for block in blocks:
        block.compile(backend="eager")
    compare(model, reference, batch)
    (compiled,) = seqsync.torch.explain(model).compiled
    assert not [reason for reason in compiled.between if "linear" in reason], compiled.between
    assert any(model._seqsync.latest.is_short_context(x) for x in batch.values())


@pytest.mark.prerelease
def test_a_whole_context_does_not_cut_a_compiled_layer(ranks):
    ranks(compiled_context, workers=2)


class WithinFrames(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(8, 8)

    def forward(self, hidden_states):
        frames = self.qkv(hidden_states).view(FRAMES, 1, -1, 8)
        return hidden_states + F.scaled_dot_product_attention(*[frames] * 3).view(1, -1, 8)


class Factorized(nn.Module):
    def __init__(self):
        super().__init__()
        self.patches = nn.Conv3d(4, 8, (1, 2, 2), (1, 2, 2))
        self.blocks = nn.Sequential(*(WithinFrames() for _ in range(3)))

    def forward(self, video):
        return self.blocks(self.patches(video).flatten(2).transpose(1, 2))


def factorized():
    torch.manual_seed(0)
    model, reference = pair(Factorized())
    layers = Layers(model.blocks)
    with layers.counting():
        compare(model, reference, {"video": inputs(1)["hidden_states"]})
    assert layers.collectives[1:] == [0, 0]


def test_attention_within_frames_gets_whole_frames_back(ranks):
    ranks(factorized, workers=3)
