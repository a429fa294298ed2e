"""Stands in for the CUDA extension of mamba-ssm 2.3.2, below that library's own Python code."""

import torch
from torch.nn import functional as F


def _for_each_channel(matrix, u):
    """Returns B or C with the axes batch, channel, state and token."""
    batch, channels, length = u.shape
    if matrix.ndim == 2:
        assert len(matrix) == channels
        return matrix[..., None].expand(batch, -1, -1, length)
    assert matrix.dtype == u.dtype
    assert (len(matrix), matrix.shape[3], matrix.stride(3)) == (batch, length, 1)
    return matrix.repeat_interleave(channels // matrix.shape[1], 1)


def _scan(u, delta, a, b, c, d, delta_bias, z, softplus):
    """Returns the output before and after the gate `z`, and the last state."""
    b = _for_each_channel(b, u)
    c = _for_each_channel(c, u)
    delta = delta.float() if delta_bias is None else delta + delta_bias[:, None]
    delta = F.softplus(delta) if softplus else delta
    state = 0
    outputs = []
    for t in range(u.shape[2]):
        step = delta[..., t, None]
        state = (step * a).exp() * state + step * u[..., t, None] * b[..., t]
        outputs.append((state * c[..., t]).sum(2))
    y = torch.stack(outputs, 2)
    y = y if d is None else y + d[:, None] * u
    gated = y if z is None else y * F.silu(z.float())
    return y.to(u.dtype), gated.to(u.dtype), state


def fwd(u, delta, a, b, c, d, z, delta_bias, softplus):
    assert type(u) is torch.Tensor
    assert u.numel()
    for x in (u, delta, z):
        assert x is None or (x.shape, x.dtype, x.stride(2)) == (u.shape, u.dtype, 1)
    for x in (a, d, delta_bias):
        assert x is None or (len(x), x.dtype) == (u.shape[1], torch.float32)
    y, gated, state = _scan(u, delta, a, b, c, d, delta_bias, z, softplus)
    chunks = state.repeat_interleave(2, 2)[:, :, None]  # the state is at the odd indices
    y = torch.empty_like(delta).copy_(y)
    return [y, chunks] if z is None else [y, chunks, torch.empty_like(z).copy_(gated)]


def bwd(u, delta, a, b, c, d, z, delta_bias, dout, chunks, out, dz, softplus, recompute_out_z):
    operands = (u, delta, a, b, c, d, delta_bias, z)
    leaves = [None if x is None else x.detach().requires_grad_() for x in operands]
    with torch.enable_grad():
        _, gated, _ = _scan(*leaves, softplus)
    gated.backward(dout)
    *results, z_grad = [None if x is None else x.grad for x in leaves]
    if z is not None:
        results.append(z_grad if dz is None else dz.copy_(z_grad))
    if recompute_out_z:
        results.append(gated.detach())
    return results
