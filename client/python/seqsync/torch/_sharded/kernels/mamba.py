"""Entries for the functions that fuse a whole Mamba layer.

Their scan mixes tokens and their projections mix channels, so no one split suits them. The rules
call the library's separate kernels instead, which have their entries in scans.py and norms.py.
"""

from __future__ import annotations

import sys
from types import ModuleType, SimpleNamespace

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall
from seqsync.torch._sharded.kernels.run import begin_split
from seqsync.torch._sharded.kernels.table import entry


def _library_with(kernel: KernelCall, *functions: str) -> ModuleType:
    """Returns the module of the fused function, which must have these `functions` too."""
    library = sys.modules.get(kernel.function.__module__)
    if library is None or not all(getattr(library, name, None) for name in functions):
        raise Declined("its library lacks the separate kernels")
    return library


def _mamba_layer(kernel: KernelCall) -> object:
    """`mamba_inner_fn`: convolution, projections to the scan's inputs, scan, output projection."""
    args = SimpleNamespace(**kernel.require(*kernel.pattern.terms, "delta_softplus"))
    library = _library_with(kernel, "causal_conv1d_fn", "selective_scan_fn")
    if args.A.is_complex():
        raise Declined("A is complex")
    begin_split(kernel)
    kernel.op.flops = 0  # each step counts its own

    x, z = kernel.first.tensor.chunk(2, dim=1)
    x = library.causal_conv1d_fn(
        x.contiguous(), args.conv1d_weight.squeeze(1), args.conv1d_bias, activation="silu"
    )
    delta_rank = args.delta_proj_weight.shape[1]
    state_size = args.A.shape[1]
    projected = F.linear(x.transpose(1, 2), args.x_proj_weight)
    delta = F.linear(projected[..., :delta_rank], args.delta_proj_weight)
    y = library.selective_scan_fn(
        x,
        delta.transpose(1, 2),
        A=args.A,
        B=projected[..., delta_rank : delta_rank + state_size].transpose(1, 2),
        C=projected[..., -state_size:].transpose(1, 2),
        D=args.D,
        z=z,
        delta_bias=args.delta_bias,
        delta_softplus=args.delta_softplus,
    )
    return F.linear(y.transpose(1, 2), args.out_proj_weight, args.out_proj_bias)


# Falcon Mamba's norms of B, C and delta are not listed. The fused backward pass does not
# differentiate them, so separate kernels would give other gradients.
entry(
    "selective_scan_interface.MambaInnerFn",
    """xz:b*T conv1d_weight:*** conv1d_bias:* x_proj_weight:** delta_proj_weight:**
    out_proj_weight:** out_proj_bias:* A:** D:* delta_bias:* -> bT*
    | delta_softplus checkpoint_lvl b_c_dt_rms_eps""",
    _mamba_layer,
)


def _mamba2_layer(kernel: KernelCall) -> object:
    """`mamba_split_conv1d_scan_combined`: convolution, scan, gated norm, output projection."""
    args = SimpleNamespace(**kernel.require(*kernel.pattern.terms, *kernel.pattern.options))
    library = _library_with(kernel, "causal_conv1d_fn", "mamba_chunk_scan_combined", "rmsnorm_fn")
    begin_split(kernel)
    kernel.op.flops = 0  # each step counts its own

    heads = args.D.shape[0]
    width = heads * args.headdim if args.D.ndim == 1 else args.D.numel()
    sizes = [width, args.conv1d_weight.shape[0], heads]
    mlp_width = args.zxbcdt.shape[2] - sum(sizes)
    mlp, z, xbc, dt = kernel.first.tensor.split([mlp_width, *sizes], dim=2)

    y, final_states = _mamba2_scan(library, args, z, xbc, dt)
    if args.rmsnorm_weight is not None:
        y = library.rmsnorm_fn(
            y,
            args.rmsnorm_weight,
            bias=None,
            z=z,
            eps=args.rmsnorm_eps,
            group_size=width // args.ngroups,
            norm_before_gate=args.norm_before_gate,
        )
    if mlp_width:  # these channels go around the scan
        gate, up = mlp.float().chunk(2, dim=2)
        y = torch.cat([(F.silu(gate) * up).to(y.dtype), y], dim=2)
    if args.outproj_weight is not None:
        y = F.linear(y, args.outproj_weight, args.outproj_bias)
    return (y, final_states) if args.return_final_states else y


def _mamba2_scan(
    library: ModuleType, args: SimpleNamespace, z: Tensor, xbc: Tensor, dt: Tensor
) -> tuple[Tensor, Tensor]:
    """Returns the output and the final states. The scan applies the gate `z` if no norm does."""
    convolved = library.causal_conv1d_fn(
        xbc.contiguous().transpose(1, 2),
        args.conv1d_weight,
        args.conv1d_bias,
        seq_idx=args.seq_idx,
        activation=args.activation,
    )
    heads = dt.shape[2]
    width = z.shape[2]
    state_width = (xbc.shape[2] - width) // 2
    x, b, c = convolved.transpose(1, 2).split([width, state_width, state_width], dim=2)
    y, final_states = library.mamba_chunk_scan_combined(
        x.unflatten(2, (heads, -1)),
        dt,
        A=args.A,
        B=b.unflatten(2, (args.ngroups, -1)),
        C=c.unflatten(2, (args.ngroups, -1)),
        chunk_size=args.chunk_size,
        D=args.D,
        z=z.unflatten(2, (heads, -1)) if args.rmsnorm_weight is None else None,
        dt_bias=args.dt_bias,
        initial_states=args.initial_states,
        seq_idx=args.seq_idx,
        dt_softplus=True,
        dt_limit=args.dt_limit,
        return_final_states=True,
    )
    return y.flatten(2), final_states


entry(
    "ssd_combined.MambaSplitConv1dScanCombinedFn",
    """zxbcdt:bT* conv1d_weight:** conv1d_bias:* dt_bias:* A:* D:*/** initial_states:b***
    seq_idx:bT rmsnorm_weight:* outproj_weight:** outproj_bias:* -> bT* b***
    | chunk_size dt_limit return_final_states activation rmsnorm_eps headdim ngroups
    norm_before_gate""",
    _mamba2_layer,
)
