"""Samples of fused norms and gates."""

from __future__ import annotations

from types import ModuleType

from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample

_WIDTH = 32


def _hidden(draw: Draw) -> Tensor:
    return draw.tokens(2, 6, _WIDTH)


@sample("fla.modules")
def fla_norm(library: ModuleType, draw: Draw) -> object:
    rms_norm = draw.layer(lambda: library.RMSNorm(_WIDTH))
    layer_norm = draw.layer(lambda: library.LayerNorm(_WIDTH, bias=True))
    return *rms_norm(_hidden(draw), _hidden(draw), prenorm=True), layer_norm(_hidden(draw))


@sample("fla.modules")
def fla_gated_norm(library: ModuleType, draw: Draw) -> object:
    norm = draw.layer(lambda: library.FusedRMSNormGated(_WIDTH))
    return norm(_hidden(draw), _hidden(draw), residual=_hidden(draw), prenorm=True)


@sample("fla.modules")
def fla_l2_norm(library: ModuleType, draw: Draw) -> object:
    return library.L2Norm()(_hidden(draw))


@sample("fla.modules.activations")
def fla_swiglu(library: ModuleType, draw: Draw) -> object:
    return library.swiglu(_hidden(draw), _hidden(draw))


@sample("fla.modules.activations")
def fla_swiglu_linear(library: ModuleType, draw: Draw) -> object:
    weight = draw.weight(16, _WIDTH)
    return library.swiglu_linear(_hidden(draw), _hidden(draw), weight, draw.weight(16))


@sample("mamba_ssm.ops.triton.layernorm_gated")
def mamba_gated_norm(library: ModuleType, draw: Draw) -> object:
    weight = draw.weight(_WIDTH)
    bias = draw.weight(_WIDTH)
    return library.rmsnorm_fn(_hidden(draw), weight, bias, z=_hidden(draw), group_size=16)


@sample("mamba_ssm.ops.triton.layer_norm")
def mamba_layer_norm(library: ModuleType, draw: Draw) -> object:
    weight = draw.weight(_WIDTH)
    bias = draw.weight(_WIDTH)
    return library.layer_norm_fn(_hidden(draw), weight, bias, _hidden(draw), prenorm=True)


# apex's layers choose between functions and operators by the version of PyTorch.


@sample("apex.normalization.fused_layer_norm")
def apex_norm_functions(library: ModuleType, draw: Draw) -> object:
    x = _hidden(draw)
    weight = draw.weight(_WIDTH)
    bias = draw.weight(_WIDTH)
    options = (_WIDTH,), 1e-6, False
    return (
        library.FusedLayerNormFunction.apply(x, *options),
        library.FusedLayerNormAffineFunction.apply(x, weight, bias, *options),
        library.FusedLayerNormAffineMixedDtypesFunction.apply(x, weight, bias, *options),
        library.FusedRMSNormFunction.apply(x, *options),
        library.FusedRMSNormAffineFunction.apply(x, weight, *options),
        library.FusedRMSNormAffineMixedDtypesFunction.apply(x, weight, *options),
    )


@sample("apex.normalization.fused_layer_norm")
def apex_norm_operators(library: ModuleType, draw: Draw) -> object:
    x = _hidden(draw)
    weight = draw.weight(_WIDTH)
    bias = draw.weight(_WIDTH)
    options = (_WIDTH,), 1e-6, False
    return (
        *library.fused_layer_norm_fwd(x, *options),
        *library.fused_layer_norm_affine_fwd(x, weight, bias, *options),
        *library.fused_rms_norm_fwd(x, *options),
        *library.fused_rms_norm_affine_fwd(x, weight, *options),
    )
