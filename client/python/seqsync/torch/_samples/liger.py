"""Samples of Liger's layers."""

from __future__ import annotations

from types import ModuleType

from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample


@sample("liger_kernel.ops.rms_norm")
def liger_rms_norm(library: ModuleType, draw: Draw) -> object:
    return library.LigerRMSNormFunction.apply(draw.tokens(2, 5, 32), draw.weight(32), 1e-6)


@sample("liger_kernel.ops.fused_add_rms_norm")
def liger_add_rms_norm(library: ModuleType, draw: Draw) -> object:
    x = draw.tokens(2, 5, 32)
    residual = draw.tokens(2, 5, 32)
    return library.LigerFusedAddRMSNormFunction.apply(x, residual, draw.weight(32), 1e-6)


@sample("liger_kernel.ops.layer_norm")
def liger_layer_norm(library: ModuleType, draw: Draw) -> object:
    x = draw.tokens(2, 5, 32)
    return library.LigerLayerNormFunction.apply(x, draw.weight(32), draw.weight(32), 1e-6)


@sample("liger_kernel.ops.swiglu")
def liger_swiglu(library: ModuleType, draw: Draw) -> object:
    return library.LigerSiLUMulFunction.apply(draw.tokens(2, 5, 32), draw.tokens(2, 5, 32))


@sample("liger_kernel.ops.swiglu")
def liger_packed_swiglu(library: ModuleType, draw: Draw) -> object:
    return library.LigerFusedGateUpSiLUMulFunction.apply(draw.tokens(10, 64, axis=0))


@sample("liger_kernel.ops.geglu")
def liger_geglu(library: ModuleType, draw: Draw) -> object:
    return library.LigerGELUMulFunction.apply(draw.tokens(2, 5, 32), draw.tokens(2, 5, 32))


def _rotary_operands(draw: Draw, *leading: int) -> list[Tensor]:
    q = draw.tokens(2, 5, 4, 16).transpose(1, 2)
    k = draw.tokens(2, 5, 2, 16).transpose(1, 2)
    angles = draw.integers(100, *leading, 5, 16).to(draw.dtype)
    return [q, k, angles.cos(), angles.sin()]


@sample("liger_kernel.ops.rope")
def liger_rope(library: ModuleType, draw: Draw) -> object:
    return library.LigerRopeFunction.apply(*_rotary_operands(draw, 1))


@sample("liger_kernel.ops.qwen2vl_mrope")
def liger_multimodal_rope(library: ModuleType, draw: Draw) -> object:
    return library.LigerQwen2VLMRopeFunction.apply(*_rotary_operands(draw, 3, 2), [2, 3, 3])


@sample("liger_kernel.ops.fused_moe")
def liger_experts(library: ModuleType, draw: Draw) -> object:
    x = draw.tokens(7, 32, axis=0)
    gate_up = draw.weight(3, 64, 32, scale=0.2)
    down = draw.weight(3, 32, 32, scale=0.2)
    scores, experts = draw.tokens(7, 3, axis=0).topk(2)
    return library.LigerFusedMoEFunction.apply(x, gate_up, down, experts.int(), scores.softmax(-1))
