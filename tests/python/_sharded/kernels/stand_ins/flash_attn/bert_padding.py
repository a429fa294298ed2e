"""A stand-in for FlashAttention 2.8.4's padding functions, with their aliases of `apply`."""

import torch
from torch.nn import functional as F


def _scattered(rows, indices, count):
    return rows.new_zeros(count, *rows.shape[1:]).index_copy(0, indices, rows)


class IndexFirstAxis(torch.autograd.Function):
    @staticmethod
    def forward(ctx, input, indices):
        ctx.target = indices, len(input)
        return input.index_select(0, indices)

    @staticmethod
    def backward(ctx, grad):
        return _scattered(grad, *ctx.target), None


class IndexPutFirstAxis(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values, indices, first_axis_dim):
        ctx.indices = indices
        return _scattered(values, indices, first_axis_dim)

    @staticmethod
    def backward(ctx, grad):
        return grad.index_select(0, ctx.indices), None, None


index_first_axis = IndexFirstAxis.apply
index_put_first_axis = IndexPutFirstAxis.apply


def unpad_input(hidden_states, attention_mask):
    lengths = attention_mask.sum(1).int()
    (indices,) = attention_mask.flatten().nonzero(as_tuple=True)
    bounds = F.pad(lengths.cumsum(0), (1, 0)).int()
    rows = index_first_axis(hidden_states.flatten(0, 1), indices)
    return rows, indices, bounds, int(lengths.max()), lengths


def pad_input(hidden_states, indices, batch, seqlen):
    rows = index_put_first_axis(hidden_states, indices, batch * seqlen)
    return rows.reshape(batch, seqlen, *rows.shape[1:])
