"""A stand-in with the signatures and the call chain of xformers 0.0.32's attention."""

import dataclasses
from unittest import mock

import attention_formula
import torch

from xformers.ops.fmha.attn_bias import BlockDiagonalMask as BlockDiagonalMask
from xformers.ops.fmha.attn_bias import LowerTriangularMask as LowerTriangularMask


@dataclasses.dataclass
class Inputs:
    query: torch.Tensor
    key: torch.Tensor
    value: torch.Tensor
    attn_bias: object = None
    p: float = 0.0
    scale: float | None = None
    output_dtype: torch.dtype | None = None
    is_partial: bool = False


class _Attention(attention_formula.Kernel):
    @staticmethod
    def forward(ctx, q, k, v, bias, dropout_p, softmax_scale):
        return attention_formula.run(locals())


def _arguments(inp):
    """Checks `inp` as xformers does, and gives its tensors one axis of heads."""
    operands = inp.query, inp.key, inp.value
    samples, queries, *heads, _ = inp.query.shape
    for x in operands:
        assert x.stride(-1) == 1 and list(x.shape[2:-1]) == heads
    shape = samples, *heads, queries, inp.key.shape[1]
    bias = inp.attn_bias
    if torch.is_tensor(dense := getattr(bias, "_bias", bias)):
        assert dense.shape == shape, "a bias does not broadcast"
        assert all(stride % 8 == 0 for stride in dense.stride()[:-1]), "the bias is not aligned"
    if bias is not None:
        bias = bias if torch.is_tensor(bias) else bias.materialize(shape)
        bias = bias.reshape(samples, -1, *shape[-2:])
    return *(x.reshape(*x.shape[:2], -1, x.shape[-1]) for x in operands), bias, inp.p, inp.scale


def _memory_efficient_attention(inp, op=None):
    if not any(x.requires_grad for x in (inp.query, inp.key, inp.value)):
        return _memory_efficient_attention_forward(inp, op=op)
    out, _ = _Attention.apply(*_arguments(inp))
    return out.reshape(*inp.query.shape[:-1], -1)


def _memory_efficient_attention_forward(inp, op):
    """Launches the kernel outside any autograd function."""
    out, _ = _Attention.forward(mock.Mock(), *_arguments(inp))
    return out.reshape(*inp.query.shape[:-1], -1)


def memory_efficient_attention(
    query, key, value, attn_bias=None, p=0.0, scale=None, *, op=None, output_dtype=None
):
    inp = Inputs(query, key, value, attn_bias, p, scale, output_dtype)
    return _memory_efficient_attention(inp, op=op)


def memory_efficient_attention_forward(
    query, key, value, attn_bias=None, p=0.0, scale=None, *, op=None, output_dtype=None
):
    inp = Inputs(query, key, value, attn_bias, p, scale, output_dtype)
    return _memory_efficient_attention_forward(inp, op=op)
