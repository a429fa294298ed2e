"""Peak memory of narrow video and speech models on long inputs: one of 4 ranks over one process.

The VAEs encode and decode a clip without gradients, and the others take a training step. Memory is
counted as in long_sequences.py. Weights are random.

The workspace of a convolution on the CPU depends on its shape and on the processor. So a second row
counts only the tensors that operators return.
"""

import contextlib
import ctypes
import os

import numpy as np
import torch
from device_memory import Peak
from model_sweep.ranks import Ranks
from model_sweep.report import row
from torch import nn
from torch_comparison import long_sequences
from torch_comparison.long_sequences import DEADLINE_SECONDS, M_MMAP_THRESHOLD, MIB

import seqsync.torch

WORKERS = 4
TARGET = 0.4
VAE_WIDTHS = 8, 16, 16, 32

_state = {}


def _clip(scale):
    return [torch.randn(1, 3, 17, 32 * scale, 16 * scale)]


def wan():
    from diffusers import AutoencoderKLWan

    return AutoencoderKLWan(base_dim=8, z_dim=4, dim_mult=[1, 2, 2, 4], num_res_blocks=1), _clip


def _vae_options():
    return dict(
        block_out_channels=VAE_WIDTHS, latent_channels=4, layers_per_block=1, norm_num_groups=4
    )


def cogvideox():
    from diffusers import AutoencoderKLCogVideoX

    return AutoencoderKLCogVideoX(**_vae_options()), _clip


def hunyuan_video():
    from diffusers import AutoencoderKLHunyuanVideo

    return AutoencoderKLHunyuanVideo(**_vae_options()), _clip


def hifi_gan():
    from transformers import SpeechT5HifiGan, SpeechT5HifiGanConfig

    model = SpeechT5HifiGan(SpeechT5HifiGanConfig(upsample_initial_channel=64))
    return model, lambda scale: [torch.randn(1, 160 * scale, 80)]


def conformer():
    """It has relative positions, SpecAugment, and fewer heads than ranks."""
    from transformers import Wav2Vec2ConformerConfig, Wav2Vec2ConformerModel

    config = Wav2Vec2ConformerConfig(
        hidden_size=32,
        num_hidden_layers=4,
        num_attention_heads=2,
        intermediate_size=128,
        conv_dim=[16] * 7,
        attention_dropout=0.0,
        layerdrop=0.0,
    )
    return Wav2Vec2ConformerModel(config), lambda scale: [torch.randn(1, 100_000 * scale)]


def masked_transformer():
    def inputs(scale):
        tokens = 400 * scale
        source, target = torch.randn(2, 1, tokens, 64)
        future = torch.ones(tokens, tokens, dtype=torch.bool).triu_(1)
        padding = (torch.arange(tokens) >= tokens - 9)[None]
        return [source, target, None, future, None, padding, padding, padding]

    return nn.Transformer(64, 4, 2, 2, 256, dropout=0.0, batch_first=True), inputs


class ConvTasNet(nn.Module):
    """One stack of the speech separation network of Luo and Mesgarani, for one speaker."""

    def __init__(self, width=64, bottleneck=16):
        super().__init__()
        self.encoder = nn.Conv1d(1, width, 16, stride=8)
        self.narrow = nn.Sequential(nn.GroupNorm(1, width), nn.Conv1d(width, bottleneck, 1))
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.Conv1d(bottleneck, width, 1),
                nn.PReLU(),
                nn.GroupNorm(1, width),
                nn.Conv1d(width, width, 3, padding=2**level, dilation=2**level, groups=width),
                nn.PReLU(),
                nn.GroupNorm(1, width),
                nn.Conv1d(width, bottleneck, 1),
            )
            for level in range(8)
        )
        self.mask = nn.Sequential(nn.PReLU(), nn.Conv1d(bottleneck, width, 1), nn.Sigmoid())
        self.decoder = nn.ConvTranspose1d(width, 1, 16, stride=8)

    def forward(self, audio):
        frames = self.encoder(audio)
        hidden = self.narrow(frames)
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return self.decoder(frames * self.mask(hidden))


def conv_tasnet():
    return ConvTasNet(), lambda scale: [torch.randn(1, 1, 40_000 * scale)]


# Each function returns a model, and a function that makes its inputs for a scale.
MODELS = {
    "Wan's VAE": wan,
    "CogVideoX's VAE": cogvideox,
    "HunyuanVideo's VAE": hunyuan_video,
    "HiFi-GAN": hifi_gan,
    "Conformer": conformer,
    "masked nn.Transformer": masked_transformer,
    "Conv-TasNet": conv_tasnet,
}
WARM_UP_SCALE = 1
SCALE = 6


def prepare(name, dtype, is_split):
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)  # freed tensors go back to the system
    torch.manual_seed(0)
    model, make_inputs = MODELS[name]()
    nn.Module.to(model, dtype)
    if is_split:
        seqsync.torch.parallelize(model)
    _state.update(model=model, make_inputs=make_inputs, dtype=dtype, is_split=is_split)
    return os.getpid()


def _run(model, inputs):
    if hasattr(model, "decode"):
        block = seqsync.torch.split(model) if _state["is_split"] else contextlib.nullcontext()
        with block, torch.no_grad():
            return model.decode(model.encode(*inputs).latent_dist.mode()).sample
    output = model(*inputs)
    output = getattr(output, "last_hidden_state", output)
    output.float().square().mean().backward()
    return output


class PlainPeak(Peak):
    def note(self, *values):
        super().note(*(x for x in values if type(x) is torch.Tensor and not x.is_meta))


def step(scale):
    """The growth of private memory, the peak of the tensors, and the output."""
    torch.manual_seed(1)
    np.random.seed(1)  # of SpecAugment
    inputs = [
        x.to(_state["dtype"]) if x is not None and x.is_floating_point() else x
        for x in _state["make_inputs"](scale)
    ]
    before = long_sequences.reset_peak()
    with PlainPeak() as tensors:
        output = _run(_state["model"], inputs)
    growth = long_sequences.peak_bytes() - before
    return growth, tensors.bytes, seqsync.torch.whole(output).detach().float().numpy()


def measure(name, dtype, workers):
    """As `step`, for the largest worker and with shared memory. 0 workers are one plain process."""
    with Ranks(workers or 1, DEADLINE_SECONDS) as ranks:
        pids = ranks.all(prepare, name, dtype, bool(workers))
        ranks.all(step, WARM_UP_SCALE)
        results, shared = long_sequences.with_shared_memory(ranks, pids, workers, step, SCALE)
    growths, tensors, outputs = zip(*results, strict=True)
    print(
        f"{name}, {workers or 'no'} workers: "
        f"{max(growths) / MIB:.1f} MiB private, {shared / MIB:.1f} MiB shared",
        flush=True,
    )
    return max(growths) + shared, max(tensors), outputs[0]


def rows(names=MODELS, dtype=torch.bfloat16):
    for name in names:
        MODELS[name]()  # imports its library once, before the ranks are forked
        alone, tensors_alone, expected = measure(name, dtype, 0)
        split, tensors_split, actual = measure(name, dtype, WORKERS)
        error = np.linalg.norm(actual - expected) / np.linalg.norm(expected)
        print(f"{name}: the outputs differ by {error:.1e} of their norm")
        title = f"memory, {name}, {WORKERS} workers against one process"
        yield row(title, [split / alone], "ratio", most=TARGET)
        yield row(f"memory, {name}, tensors only", [tensors_split / tensors_alone], "ratio")
