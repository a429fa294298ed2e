"""Patches, modes and settings of the script's process, which must act on all tokens."""

import contextlib
import warnings
from unittest import mock

import common
import torch
import torch.nn.functional as F
from common import DEVICE, TOKENS, Block, Denoiser, clip, gradients, train
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode


def encoder():
    layer = nn.TransformerEncoderLayer(16, 2, 32, 0.0, "gelu", batch_first=True)
    return nn.TransformerEncoder(layer, 2, enable_nested_tensor=False).to(DEVICE)


def step(model, around_call=None, **options):
    x, weights = torch.randn(2, 1, TOKENS, 16).to(DEVICE)
    with around_call or contextlib.nullcontext():
        y = model(x, **options)
    (y * weights).mean().backward()
    return gradients(model) | {"y": y}


def in_last_layer(model, block):
    """Enters `block` in the middle of the call, when the tensors are sharded already."""

    def activation(x):
        with block:
            return F.gelu(x)

    model.layers[-1].activation = activation
    return model


def padded_encoder():
    is_padding = torch.arange(TOKENS, device=DEVICE)[None] >= TOKENS * 7 // 8
    return step(encoder(), src_key_padding_mask=is_padding)


# Patches


def doubled(owner, name):
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args, **kwargs: 2 * original(*args, **kwargs))


def patched_function():
    return step(encoder(), doubled(F, "layer_norm"))


def patch_inside_function():
    """`F.multi_head_attention_forward` calls it."""
    return step(encoder(), doubled(F, "scaled_dot_product_attention"))


def patch_below_function():
    """`F.layer_norm` calls it."""
    return step(encoder(), doubled(torch, "layer_norm"))


def patch_with_state():
    """It counts its calls, and has a weight of its own."""
    original = F.scaled_dot_product_attention
    gain = nn.Parameter(torch.ones(4, device=DEVICE))
    calls = []

    def attention(*args, **kwargs):
        calls.append(None)
        return gain * original(*args, **kwargs)

    model = Denoiser()
    with mock.patch.object(F, "scaled_dot_product_attention", attention):
        results = train(model, weights=lambda: [*model.parameters(), gain])
    return results | {"patch": torch.tensor(len(calls))}


def replaced_kernel():
    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that it overrides a kernel
        library.impl("gelu", lambda x, approximate="none": x.tanh(), DEVICE.upper())
    try:
        return step(encoder())
    finally:
        library._destroy()


# Modes and hooks on saved tensors


class DoublingFunction(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, func, types, args=(), kwargs=None):
        y = func(*args, **kwargs or {})
        return 2 * y if func is F.gelu else y


class DoublingOperator(TorchDispatchMode):
    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        y = func(*args, **kwargs or {})
        return 2 * y if func is torch.ops.aten.gelu.default else y


def function_mode():
    return step(encoder(), DoublingFunction())


def function_mode_in_layer():
    return step(in_last_layer(encoder(), DoublingFunction()))


def dispatch_mode():
    return step(encoder(), DoublingOperator())


def dispatch_mode_in_layer():
    return step(in_last_layer(encoder(), DoublingOperator()))


def dispatch_mode_in_backward():
    loss = Denoiser()(clip()).square().mean()
    with common.noting_error(), DoublingOperator():
        loss.backward()
    return {}


def lossy_hooks():
    def pack(x):
        return 0.9 * x if x.is_floating_point() and x.shape[-1:] == (32,) else x

    return torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x)


def lossy_saving():
    return step(encoder(), lossy_hooks())


def lossy_methods():
    hooks = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.bfloat16, torch.Tensor.float)
    model = Denoiser()
    with hooks:
        y = model(clip())
    y.square().mean().backward()
    return gradients(model)


def lossy_saving_in_layer():
    return step(in_last_layer(encoder(), lossy_hooks()))


# Settings


def autocast():
    model = Denoiser()
    with torch.autocast(DEVICE, torch.bfloat16):
        y = model(clip())
    y.float().square().mean().backward()
    matrices = {name: x.bfloat16() for name, x in gradients(model).items() if x.ndim == 2}
    return matrices | {"y": y}


def autocast_around_loop():
    """Autocast then keeps its casts of the first step, although the weights change."""
    model = Denoiser()
    outputs = []
    with torch.autocast(DEVICE, torch.bfloat16):
        for _ in range(2):
            outputs.append(model(clip()))
            model.last.weight.data.mul_(2)
    return {"outputs": torch.cat(outputs)}


class FromIntegers(Block):
    def forward(self, x):
        thirds = (x > 9).long().add(1) / 3  # in the default dtype
        return super().forward(x) + ((thirds.double() - 1 / 3) * 1e8).float()


def default_dtype():
    model = Denoiser(FromIntegers)
    x = clip()
    outputs = {}
    for dtype in torch.float64, torch.float32:
        torch.set_default_dtype(dtype)
        outputs[str(dtype)] = model(x)
    return outputs


class WithEinsum(Block):
    """On a GPU, only this product uses TF32."""

    def forward(self, x):
        torch.backends.cuda.matmul.allow_tf32 = True
        y = torch.einsum("bti,ij->btj", x, self.out.weight)
        torch.backends.cuda.matmul.allow_tf32 = False
        return y


@torch.no_grad()
def precision_of_einsum():
    model = Denoiser(WithEinsum)
    return {"y": model(clip())}


def strict_determinism():
    """It fills new memory, and refuses `put_`. Helpers that differ there would be replaced."""
    seen = {}

    def on_output(_module, _inputs, y):
        seen["filled"] = torch.empty_like(y, dtype=torch.int8).eq(127).all()
        indices = torch.zeros_like(y, dtype=torch.long)
        try:
            y.put(indices, y)
        except RuntimeError as error:
            seen["is refused"] = torch.tensor("deterministic" in str(error))

    model = Denoiser()
    torch.use_deterministic_algorithms(True)
    try:
        with model.first.register_forward_hook(on_output), torch.no_grad():
            model(clip())
    finally:
        torch.use_deterministic_algorithms(False)
    assert seen["is refused"]
    return seen | {"later": model(clip())}
