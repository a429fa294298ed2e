"""Each norm exists as an autograd function and as an operator, with apex's names and arguments."""

import torch
from torch import Tensor


def _normalize(x, weight, bias, shape, eps, centers):
    """Returns the output, and the statistics of the rows as flat tensors."""
    assert type(x) is Tensor
    assert x.numel()
    assert x.shape[-len(shape) :] == tuple(shape)
    rows = x.reshape(-1, torch.Size(shape).numel()).float()
    mean = rows.mean(1)
    rows = rows - mean[:, None] if centers else rows
    invvar = (rows.square().mean(1) + eps).rsqrt()
    y = (rows * invvar[:, None]).reshape(x.shape)
    y = y if weight is None else y * weight
    y = y if bias is None else y + bias
    y = y.to(x.dtype if weight is None else weight.dtype).contiguous()
    return (y, mean, invvar) if centers else (y, invvar)


def _save(ctx, x, weight, bias, *options):
    ctx.save_for_backward(x, weight, bias)
    ctx.options = options


def _forward(ctx, *arguments):
    _save(ctx, *arguments)
    return _normalize(*arguments)[0]


def _backward(ctx, dy, *dstatistics):
    leaves = [None if x is None else x.detach().requires_grad_() for x in ctx.saved_tensors]
    with torch.enable_grad():
        y, *_ = _normalize(*leaves, *ctx.options)
    return *torch.autograd.grad(y, [x for x in leaves if x is not None], dy), None, None, None


class _Norm(torch.autograd.Function):
    backward = staticmethod(_backward)


class FusedLayerNormFunction(_Norm):
    @staticmethod
    def forward(ctx, input, normalized_shape, eps, memory_efficient=False):
        return _forward(ctx, input, None, None, normalized_shape, eps, True)


class FusedLayerNormAffineFunction(_Norm):
    @staticmethod
    def forward(ctx, input, weight, bias, normalized_shape, eps, memory_efficient=False):
        return _forward(ctx, input, weight, bias, normalized_shape, eps, True)


class FusedLayerNormAffineMixedDtypesFunction(FusedLayerNormAffineFunction):
    pass


class FusedRMSNormFunction(_Norm):
    @staticmethod
    def forward(ctx, input, normalized_shape, eps, memory_efficient=False):
        return _forward(ctx, input, None, None, normalized_shape, eps, False)


class FusedRMSNormAffineFunction(_Norm):
    @staticmethod
    def forward(ctx, input, weight, normalized_shape, eps, memory_efficient=False):
        return _forward(ctx, input, weight, None, normalized_shape, eps, False)


class FusedRMSNormAffineMixedDtypesFunction(FusedRMSNormAffineFunction):
    pass


def _define_operator(name, tensors, centers):
    """Defines `apex::NAME_fwd`. Its arguments begin with the `tensors` of these names."""

    def spell_out(inputs):
        count = len(tensors)
        shape, eps, *_ = inputs[count:]
        return *inputs[:count], *[None] * (3 - count), shape, eps, centers

    def run(*inputs):
        return _normalize(*spell_out(inputs))

    def setup_context(ctx, inputs, output):
        _save(ctx, *spell_out(inputs))

    operands = ", ".join(f"Tensor {each}" for each in tensors)
    options = "SymInt[] normalized_shape, float eps, bool memory_efficient=False"
    results = "Tensor, Tensor, Tensor" if centers else "Tensor, Tensor"
    schema = f"({operands}, {options}) -> ({results})"
    operator = torch.library.custom_op(f"apex::{name}_fwd", run, mutates_args=(), schema=schema)
    operator.register_autograd(_backward, setup_context=setup_context)
    return operator


fused_layer_norm_fwd = _define_operator("fused_layer_norm", ["input"], centers=True)
fused_layer_norm_affine_fwd = _define_operator(
    "fused_layer_norm_affine", ["input", "weight", "bias"], centers=True
)
fused_rms_norm_fwd = _define_operator("fused_rms_norm", ["input"], centers=False)
fused_rms_norm_affine_fwd = _define_operator(
    "fused_rms_norm_affine", ["input", "weight"], centers=False
)
