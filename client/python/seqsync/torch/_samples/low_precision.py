"""Samples of linear layers that quantize their activations."""

from __future__ import annotations

from types import ModuleType

import torch
from torch import nn

from seqsync.torch._samples.sample import Draw, sample


def _has_float8_products(device: torch.device) -> bool:
    return device.type == "cuda" and torch.cuda.get_device_capability(device) >= (9, 0)


@sample("torchao.float8")
def torchao_float8(library: ModuleType, draw: Draw) -> object:
    def build() -> nn.Module:
        config = library.Float8LinearConfig(emulate=not _has_float8_products(draw.device))
        layer: nn.Module = library.convert_to_float8_training(nn.Linear(48, 32), config=config)
        return layer

    return draw.layer(build)(draw.tokens(2, 16, 48))


@sample("torchao.quantization.qat")
def torchao_qat(library: ModuleType, draw: Draw) -> object:
    integers = library.IntxFakeQuantizeConfig(torch.int8, "per_token", is_symmetric=False)
    groups = library.IntxFakeQuantizeConfig(torch.int8, group_size=16)
    configs = integers, groups, library.Float8FakeQuantizeConfig()
    x = draw.tokens(24, 48, axis=0)
    return [library.FakeQuantizerBase.from_config(config)(x) for config in configs]


@sample("bitsandbytes")
def bitsandbytes_8bit(library: ModuleType, draw: Draw) -> object:
    weight = draw.weight(32, 48).detach()
    x = draw.tokens(2, 12, 48, scale=2.5)  # about a third of the columns have an outlier
    results = []
    for is_training in (False, True):  # on CPUs, these take different functions
        state = library.MatmulLtState()
        state.is_training = is_training
        state.has_fp16_weights = False
        state.CB, state.SCB, _ = library.functional.int8_vectorwise_quant(weight.half())
        results.append(library.matmul(x, state.CB, state=state, threshold=6.0))
    return results
