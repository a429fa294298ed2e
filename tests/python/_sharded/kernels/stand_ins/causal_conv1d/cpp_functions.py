"""The two passes, which refuse the layouts that the CUDA kernels refuse."""

import torch
from torch.nn import functional as F

causal_conv1d_update_function = None  # for decoding; Mamba imports it


def _has_channels_last(x):
    return x.stride(1) == 1 and x.stride(2) > 1


def _check_layout(x):
    assert type(x) is torch.Tensor
    assert x.numel()
    if _has_channels_last(x):
        assert x.shape[1] % 8 == x.stride(0) % 8 == x.stride(2) % 8 == 0, (x.shape, x.stride())
    else:
        assert x.stride(2) == 1


def _convolve(x, weight, bias, initial_states, seq_idx, silu):
    """Returns the output and the final states."""
    length = x.shape[2]
    history = weight.shape[1] - 1
    if initial_states is None:
        initial_states = x.new_zeros(*x.shape[:2], history)
    extended = torch.cat([initial_states, x], 2)
    windows = extended.unfold(2, history + 1, 1).float()
    if seq_idx is not None:
        documents = F.pad(seq_idx, (history, 0), value=-1).unfold(1, history + 1, 1)
        windows = windows * (documents == seq_idx[..., None])[:, None]
    y = (windows * weight[:, None]).sum(3)
    if bias is not None:
        y = y + bias[:, None]
    return F.silu(y) if silu else y, extended[..., length:]


def causal_conv1d_fwd_function(
    x, weight, bias, seq_idx, initial_states, final_states_out, silu_activation
):
    _check_layout(x)
    assert weight.shape[0] == x.shape[1]
    assert 2 <= weight.shape[1] <= 4
    if seq_idx is not None:
        assert _has_channels_last(x)
        assert seq_idx.dtype == torch.int32
        assert seq_idx.shape == (x.shape[0], x.shape[2])
    for states in (initial_states, final_states_out):
        assert states is None or (_has_channels_last(x) and states.stride(1) == 1)

    y, final_states = _convolve(x, weight, bias, initial_states, seq_idx, silu_activation)
    if final_states_out is not None:
        final_states_out.copy_(final_states)
    return torch.empty_like(x).copy_(y)


def causal_conv1d_bwd_function(
    x,
    weight,
    bias,
    dout,
    seq_idx,
    initial_states,
    dfinal_states,
    dx,
    return_dinitial_states,
    silu_activation,
):
    if _has_channels_last(x) and dout.stride(1) == 1:  # the kernel copies any other layout
        _check_layout(dout)
    operands = (x, weight, bias, initial_states)
    leaves = [None if each is None else each.detach().requires_grad_() for each in operands]
    with torch.enable_grad():
        y, final_states = _convolve(*leaves, seq_idx, silu_activation)
        total = (y * dout).sum()
        if dfinal_states is not None:
            total = total + (final_states * dfinal_states).sum()
    total.backward()
    grad, dweight, dbias, dstates = [None if each is None else each.grad for each in leaves]
    dx = torch.empty_like(x) if dx is None else dx
    return dx.copy_(grad), dweight, dbias, dstates if return_dinitial_states else None
