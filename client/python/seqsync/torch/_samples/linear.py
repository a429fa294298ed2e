"""Samples of linear layers and of activations."""

from __future__ import annotations

from types import ModuleType

from seqsync.torch._samples.sample import Draw, sample


@sample("bitsandbytes")
def bitsandbytes_4bit(library: ModuleType, draw: Draw) -> object:
    weight = draw.weight(64, 128).detach()
    packed, state = library.functional.quantize_4bit(
        weight, quant_type="nf4", compress_statistics=True
    )
    x = draw.tokens(2, 12, 128)
    bias = draw.weight(64)
    trained = library.matmul_4bit(x, packed.t(), state, bias=bias)
    frozen = library.matmul_4bit(x.detach(), packed.t(), state, bias=bias.detach())
    return trained, frozen


@sample("transformers.models.bloom.modeling_bloom")
def bloom_gelu(library: ModuleType, draw: Draw) -> object:
    return library.GeLUFunction.apply(draw.tokens(2, 5, 32))


@sample("deepspeed.runtime.zero.linear")
def zero_3_linear(library: ModuleType, draw: Draw) -> object:
    return library.zero3_linear_wrap(draw.tokens(2, 12, 32), draw.weight(16, 32), draw.weight(16))
