import torch

from causal_conv1d.cpp_functions import causal_conv1d_bwd_function, causal_conv1d_fwd_function


class CausalConv1dFn(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx,
        x,
        weight,
        bias=None,
        seq_idx=None,
        initial_states=None,
        return_final_states=False,
        final_states_out=None,
        activation=None,
    ):
        assert activation in (None, "silu", "swish")
        assert seq_idx is None or (initial_states is None and not return_final_states)
        x = x if 1 in x.stride()[1:] else x.contiguous()
        ctx.silu = activation is not None
        ctx.save_for_backward(x, weight, bias, seq_idx, initial_states)
        final = final_states_out if return_final_states else None
        if return_final_states and final is None:
            final = x.new_empty(len(x), weight.shape[1] - 1, len(weight)).mT
        y = causal_conv1d_fwd_function(x, weight, bias, seq_idx, initial_states, final, ctx.silu)
        return (y, final) if return_final_states else y

    @staticmethod
    def backward(ctx, dy, dfinal=None):
        x, weight, bias, seq_idx, states = ctx.saved_tensors
        *grads, dstates = causal_conv1d_bwd_function(
            x, weight, bias, dy, seq_idx, states, dfinal, None, True, ctx.silu
        )
        return *grads, None, dstates, None, None, None


def causal_conv1d_fn(
    x,
    weight,
    bias=None,
    seq_idx=None,
    initial_states=None,
    return_final_states=False,
    final_states_out=None,
    activation=None,
):
    return CausalConv1dFn.apply(
        x, weight, bias, seq_idx, initial_states, return_final_states, final_states_out, activation
    )
