"""Frozen bases that torchao and bitsandbytes have quantized."""

import pytest
import torch
from support.parity import assert_close
from torch import nn

import seqsync.torch
from seqsync.torch import rank


def with_torchao(name, layer):
    from torchao import quantization

    quantization.quantize_(holder := nn.Sequential(layer), getattr(quantization, name)())
    return holder[0]


def with_bitsandbytes(name, layer):
    import bitsandbytes

    options = {"has_fp16_weights": False} if name == "Linear8bitLt" else {}
    quantized = getattr(bitsandbytes.nn, name)(64, 64, bias=False, **options)
    quantized.load_state_dict(layer.state_dict())
    return quantized.requires_grad_(False).to("cpu")


def quantized_bases():
    x = torch.randn(1, 200, 64, generator=torch.Generator().manual_seed(0))
    for quantize, name, scales in (
        (with_torchao, "Int8WeightOnlyConfig", lambda layer: layer.weight.scale),
        (with_torchao, "Float8WeightOnlyConfig", lambda layer: layer.weight.scale),
        (with_bitsandbytes, "Linear4bit", lambda layer: layer.weight.quant_state.state2.absmax),
        (with_bitsandbytes, "Linear8bitLt", lambda layer: layer.state.SCB),
    ):
        models = []
        for seed in (rank(), 0):
            torch.manual_seed(seed)
            base = quantize(name, nn.Linear(64, 64, bias=False).requires_grad_(False))
            models.append(nn.Sequential(nn.Linear(64, 64), base))
        model, reference = models
        seqsync.torch.parallelize(model)
        for each in (model, model, reference, reference):
            each(x).square().mean().backward()
        assert_close(model[0].weight.grad, reference[0].weight.grad)
        scales(model[1]).mul_(1 + rank())
        with pytest.raises(seqsync.Error, match=r"1\.weight(\.SCB)? differs between rank 0 and"):
            model(x)


@pytest.mark.thorough
@pytest.mark.slow
def test_all_ranks_get_the_integers_and_scales_of_rank_0_and_compare_them(libraries):
    libraries.ranks(quantized_bases, imports=["torchao.quantization", "bitsandbytes"])
