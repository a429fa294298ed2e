"""`parallelize` on the unmodified model files of research repositories, against one process.

A test runs if its variable names a checkout:

    OPENSORA      hpcaitech/Open-Sora, branch main
    OPENSORA_1_2  hpcaitech/Open-Sora, branch opensora/v1.2; needs timm and rotary_embedding_torch
    F5_TTS        SWivid/F5-TTS; needs x_transformers

Kernels that need CUDA have stand-ins. Only the ranks import a checkout or a stand-in.
"""

import contextlib
import functools
import importlib.machinery
import inspect
import io
import os
import sys
import types
import warnings
from unittest import mock

import pytest
import torch
from _sharded.kernels.libraries import STAND_INS
from support.parity import assert_close, assert_same_gradients, error, pair

import seqsync.torch

SAMPLES = 2


def checkout(variable, name):
    reason = f"{variable} names no checkout of {name}"
    return pytest.mark.skipif(not os.environ.get(variable), reason=reason)


def load(root, name, absent):
    """Imports a module without the __init__ files above it, which import the whole repository."""
    parts = name.split(".")
    for end in range(1, len(parts)):
        package = sys.modules[".".join(parts[:end])] = types.ModuleType(".".join(parts[:end]))
        package.__path__ = [os.path.join(root, *parts[:end])]
    sys.modules.update({unused: mock.MagicMock() for unused in absent.split()})
    return importlib.import_module(name)


def provide(name, **members):
    """Makes a stand-in for a module, and for the packages above it."""
    module = sys.modules.setdefault(name, types.ModuleType(name))
    module.__spec__ = importlib.machinery.ModuleSpec(name, None)
    vars(module).update(members)
    parent, _, child = name.rpartition(".")
    if parent:
        provide(parent, **{child: module})


def kernel(qualified_name, formula):
    """Provides a custom autograd function, which is as opaque to seqsync as a fused kernel."""

    def forward(ctx, *args):
        ctx.constants = [None if torch.is_tensor(x) else x for x in args]
        ctx.save_for_backward(*(x if torch.is_tensor(x) else None for x in args))
        return formula(*args)

    def backward(ctx, *grads):
        saved = zip(ctx.saved_tensors, ctx.constants, ctx.needs_input_grad, strict=True)
        args = [c if x is None else x.detach().requires_grad_(needed) for x, c, needed in saved]
        wanted = [x for x, needed in zip(args, ctx.needs_input_grad, strict=True) if needed]
        with torch.enable_grad():
            results = iter(torch.autograd.grad(formula(*args), wanted, grads))
        return tuple(next(results) if needed else None for needed in ctx.needs_input_grad)

    ctx = inspect.signature(forward).parameters["ctx"]
    forward.__signature__ = inspect.Signature(
        [ctx, *inspect.signature(formula).parameters.values()]
    )
    module, _, name = qualified_name.rpartition(".")
    members = {"forward": staticmethod(forward), "backward": staticmethod(backward)}
    function = type(name, (torch.autograd.Function,), {"__module__": module, **members})
    provide(module, **{name: function})
    return function


def provide_liger():
    def norm(X, W, eps, offset, casting_mode, in_place):
        return X * (X.square().mean(-1, keepdim=True) + eps).rsqrt() * (W + offset)

    def rope(q, k, cos, sin):
        def rotate(x):
            first, second = x.chunk(2, -1)
            return x * cos[:, None] + torch.cat([-second, first], -1) * sin[:, None]

        return rotate(q), rotate(k)

    kernel("liger_kernel.ops.rms_norm.LigerRMSNormFunction", norm)
    kernel("liger_kernel.ops.rope.LigerRopeFunction", rope)


def prefixes(*lengths):
    return torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]


def mmdit(flash_version):
    """As in configs/diffusion/train/image.py, then with the defaults: fused QKV, plain RoPE."""
    # Open-Sora expects a FlashAttention 3 that returns the log-sum-exp, as this copy still does.
    version_3 = importlib.import_module("vllm_flash_attn3") if flash_version == 3 else None
    sys.modules["flash_attn_interface"] = version_3
    provide_liger()
    torch.compiler.set_stance("force_eager")
    absent = "colossalai colossalai.utils opensora.registry opensora.utils.ckpt"
    source = load(os.environ["OPENSORA"], "opensora.models.mmdit.model", absent)
    checkpointing = sys.modules["opensora.acceleration.checkpoint"].set_grad_checkpoint
    trained = {"fused_qkv": False, "use_liger_rope": True, "grad_ckpt_settings": (1, 100)}
    for name, options in {"as trained": trained, "defaults": {}}.items():
        sizes = 4, 8, 16, 32, 2.0, 2, 2, 2, [4, 6, 6], 10_000
        config = source.MMDiTConfig(None, None, *sizes, True, False, cond_embed=True, **options)
        batch = {
            "img": torch.randn(SAMPLES, 125, 4, requires_grad=True),
            "img_ids": torch.randint(9, (SAMPLES, 125, 3)).float(),
            "txt": torch.randn(SAMPLES, 11, 16, requires_grad=True),
            "txt_ids": torch.zeros(SAMPLES, 11, 3),
            "timesteps": torch.rand(SAMPLES),
            "y_vec": torch.randn(SAMPLES, 8, requires_grad=True),
            "cond": torch.randn(SAMPLES, 125, 8, requires_grad=True),  # has the mask of frames
        }
        yield name, source.MMDiTModel(config), batch, checkpointing


def stdit3():
    """It calls FlashAttention only along an axis that is longer than the rest of the batch."""
    absent = "opensora.registry opensora.utils.ckpt_utils"
    source = load(os.environ["OPENSORA_1_2"], "opensora.models.stdit.stdit3", absent)
    checkpointing = sys.modules["opensora.acceleration.checkpoint"].set_grad_checkpoint
    for name, frames, flash in [("video", 5, True), ("image", 1, True), ("no flash", 5, False)]:
        config = source.STDiT3Config(
            hidden_size=32,
            depth=2,
            num_heads=2,
            caption_channels=16,
            model_max_length=7,
            class_dropout_prob=0,  # it calls .cuda()
            enable_flash_attn=flash,
        )
        batch = {
            "x": torch.randn(SAMPLES, 4, frames, 13, 16, requires_grad=True),
            "timestep": 1000 * torch.rand(SAMPLES),
            "y": torch.randn(SAMPLES, 1, 7, 16, requires_grad=True),
            "mask": prefixes(4, 7).long(),
            "x_mask": torch.arange(frames) >= torch.tensor([[0], [frames // 2]]),
            "fps": torch.full((SAMPLES,), 24.0),
            "height": torch.full((SAMPLES,), 104.0),
            "width": torch.full((SAMPLES,), 128.0),
        }
        yield name, source.STDiT3(config), batch, checkpointing


def dit():
    """As in F5TTS_v1_Base.yaml and F5TTS_Base.yaml, then with padding hidden from attention."""
    absent = "torchaudio librosa librosa.filters rjieba pypinyin"  # for waveforms and Chinese text
    source = load(os.path.join(os.environ["F5_TTS"], "src"), "f5_tts.model.backbones.dit", absent)
    variants = {
        "v1": {},
        "v0": {"text_mask_padding": False, "pe_attn_head": 1},
        "attention mask": {"attn_mask_enabled": True},
    }
    sizes = {"dim": 32, "depth": 2, "heads": 2, "dim_head": 16, "mel_dim": 10, "text_dim": 16}
    for name, options in variants.items():
        model = source.DiT(**sizes, ff_mult=2, conv_layers=2, dropout=0.0, **options)
        batch = {
            "x": torch.randn(SAMPLES, 200, 10, requires_grad=True),
            "cond": torch.randn(SAMPLES, 200, 10, requires_grad=True),
            "text": torch.randint(256, (SAMPLES, 31)).where(prefixes(31, 17), -1),
            "time": torch.rand(SAMPLES),
            "mask": prefixes(200, 121),
        }
        yield name, model, batch, lambda m: setattr(m, "checkpoint_activations", True)


def step(model, batch):
    """The output and the gradients of the inputs."""
    inputs = [x for x in batch.values() if x.requires_grad]
    for x in (*inputs, *model.parameters()):
        x.grad = None
    output = model(**batch)
    output.square().mean().backward()
    return [output, *(x.grad for x in inputs)]


def training(cases):
    warnings.filterwarnings("error", ".* runs unsplit")  # the share covers only the forward pass
    sys.path.insert(0, str(STAND_INS))
    torch.manual_seed(0)
    results = []
    for name, model, batch, enable_checkpointing in cases():
        for parameter in model.parameters():
            if not parameter.any():  # a gate at zero would hide its branch
                torch.nn.init.normal_(parameter, std=0.1)
        model, reference = pair(model)
        expected = step(reference, batch)
        for label in (name, f"{name}, checkpointed"):
            compared = list(zip(step(model, batch), expected, strict=True))
            for actual, wanted in compared:
                assert_close(actual, wanted)
            worst = max(assert_same_gradients(model, reference), *(error(*x) for x in compared))
            with contextlib.redirect_stdout(io.StringIO()):
                report = seqsync.torch.explain(model)
            assert not report.kernels, report
            assert not any("FlashAttn" in x.operator for x in report.gathers), report
            results.append((f"{label}: relative error {worst:.1e}\n{report}", report.split_share))
            enable_checkpointing(model)
    return results


def check(ranks, cases, nodes=2, workers=3):
    results = ranks(training, cases, nodes=nodes, workers=workers)[0]
    print(*(text for text, _ in results), sep="\n")
    for text, split_share in results:
        assert split_share >= 0.9, text


@checkout("OPENSORA", "Open-Sora 2.0")
@pytest.mark.parametrize(("flash_version", "nodes", "workers"), [(2, 2, 3), (3, 2, 3), (3, 1, 2)])
def test_open_sora(ranks, flash_version, nodes, workers):
    check(ranks, functools.partial(mmdit, flash_version), nodes, workers)


@checkout("OPENSORA_1_2", "Open-Sora 1.2")
def test_open_sora_1_2(ranks):
    check(ranks, stdit3)


@checkout("F5_TTS", "F5-TTS")
def test_f5_tts(ranks):
    check(ranks, dit)
