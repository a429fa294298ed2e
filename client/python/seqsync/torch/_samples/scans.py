"""Samples of scans and causal convolutions. The tests also call them with other sizes."""

from __future__ import annotations

from types import ModuleType

import torch
from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample

TOKENS = 20
HEADS = 4
HEAD_SIZE = 32
STATE_SIZE = 16
CHANNELS = 40  # equal parts for 2 to 4 ranks would be no multiples of 8
_FIRST_DOCUMENT = 7  # of two packed ones


def cu_seqlens(draw: Draw) -> Tensor:
    return torch.tensor([0, _FIRST_DOCUMENT, TOKENS], device=draw.device)


def seq_idx(draw: Draw, batch: int = 1, tokens: int = TOKENS) -> Tensor:
    """Returns the document of each token. Each row has its boundary elsewhere."""
    starts = _FIRST_DOCUMENT + torch.arange(batch)[:, None]
    return (torch.arange(tokens) >= starts).to(draw.device, torch.int32)


def _log_decay(draw: Draw, *shape: int) -> Tensor:
    """A fast decay would hide a state that is lost between two ranks."""
    return -0.1 * draw.tokens(*shape, dtype=torch.float32).sigmoid()


def _fla_arguments(
    draw: Draw, heads: int, key_heads: int, batch: int = 1, packed: bool = False
) -> dict[str, object]:
    sequences = 2 if packed else batch
    return {
        "q": draw.tokens(batch, TOKENS, key_heads, HEAD_SIZE),
        "k": draw.tokens(batch, TOKENS, key_heads, HEAD_SIZE),
        "v": draw.tokens(batch, TOKENS, heads, HEAD_SIZE),
        "initial_state": draw.weight(sequences, heads, HEAD_SIZE, HEAD_SIZE, dtype=torch.float32),
        "output_final_state": True,
        "cu_seqlens": cu_seqlens(draw) if packed else None,
    }


@sample("fla.ops.gated_delta_rule")
def fla_gated_delta_rule(library: ModuleType, draw: Draw, heads: int = 2, batch: int = 1) -> object:
    return library.chunk_gated_delta_rule(
        **_fla_arguments(draw, heads, heads, batch),
        g=_log_decay(draw, batch, TOKENS, heads),
        beta=draw.tokens(batch, TOKENS, heads).sigmoid(),
        use_qk_l2norm_in_kernel=True,
    )


@sample("fla.ops.delta_rule", needs_half=True)
def fla_delta_rule(library: ModuleType, draw: Draw) -> object:
    return library.chunk_delta_rule(
        **_fla_arguments(draw, heads=2, key_heads=2),
        beta=draw.tokens(1, TOKENS, 2).sigmoid(),
        use_qk_l2norm_in_kernel=True,
    )


@sample("fla.ops.gla")
def fla_gla(library: ModuleType, draw: Draw) -> object:
    arguments = _fla_arguments(draw, heads=2, key_heads=2)
    return library.chunk_gla(**arguments, g=_log_decay(draw, 1, TOKENS, 2, HEAD_SIZE))


@sample("fla.ops.simple_gla")
def fla_simple_gla(library: ModuleType, draw: Draw) -> object:
    arguments = _fla_arguments(draw, HEADS, HEADS, packed=True)
    return library.chunk_simple_gla(**arguments, g=_log_decay(draw, 1, TOKENS, HEADS))


@sample("fla.ops.kda")
def fla_kda(library: ModuleType, draw: Draw, heads: int = 2) -> object:
    return library.chunk_kda(
        **_fla_arguments(draw, heads, key_heads=2),
        g=draw.tokens(1, TOKENS, heads, HEAD_SIZE),
        beta=draw.tokens(1, TOKENS, heads).sigmoid(),
        A_log=draw.weight(heads, dtype=torch.float32) - 3,
        dt_bias=draw.weight(heads * HEAD_SIZE, dtype=torch.float32),
        use_gate_in_kernel=True,
        use_qk_l2norm_in_kernel=True,
    )


@sample("fla.modules")
def fla_convolution(library: ModuleType, draw: Draw) -> object:
    layer = draw.layer(lambda: library.ShortConvolution(CHANNELS, 4, bias=True, backend="triton"))
    return layer(
        draw.tokens(1, TOKENS, CHANNELS),
        residual=draw.tokens(1, TOKENS, CHANNELS),
        cu_seqlens=cu_seqlens(draw),
    )


@sample("fla.ops.utils.padding")
def fla_padding(library: ModuleType, draw: Draw) -> object:
    indices = seq_idx(draw, batch=2).flatten().nonzero().flatten()
    packed = library.index_first_axis(draw.tokens(2, TOKENS, CHANNELS).flatten(0, 1), indices)
    return packed, library.pad_input(packed, indices, 2, TOKENS)


@sample("causal_conv1d")
def causal_conv1d(library: ModuleType, draw: Draw, channels: int = CHANNELS) -> object:
    tokens = 48  # in multiples of 8, so that only the entry keeps them from being split
    return library.causal_conv1d_fn(
        draw.tokens(1, tokens, channels).transpose(1, 2),
        draw.weight(channels, 4),
        draw.weight(channels),
        seq_idx=seq_idx(draw, tokens=tokens),
        activation="silu",
    )


def _decay_rates(draw: Draw, *shape: int) -> Tensor:
    """Mamba's `A`."""
    return -0.2 * draw.weight(*shape, dtype=torch.float32).sigmoid()


@sample("mamba_ssm.ops.selective_scan_interface")
def mamba_scan(library: ModuleType, draw: Draw) -> object:
    return library.selective_scan_fn(
        u=draw.tokens(1, CHANNELS, TOKENS, axis=2),
        delta=draw.tokens(1, CHANNELS, TOKENS, axis=2),
        A=_decay_rates(draw, CHANNELS, STATE_SIZE),
        B=draw.tokens(1, 2, STATE_SIZE, TOKENS, axis=3),
        C=draw.tokens(1, 2, STATE_SIZE, TOKENS, axis=3),
        D=draw.weight(CHANNELS, dtype=torch.float32),
        z=draw.tokens(1, CHANNELS, TOKENS, axis=2),
        delta_bias=draw.weight(CHANNELS, dtype=torch.float32),
        delta_softplus=True,
        return_last_state=True,
    )


@sample("mamba_ssm.ops.selective_scan_interface")
def mamba_layer(library: ModuleType, draw: Draw) -> object:
    delta_rank = 8
    return library.mamba_inner_fn(
        xz=draw.tokens(1, 2 * CHANNELS, TOKENS, axis=2),
        conv1d_weight=draw.weight(CHANNELS, 1, 4),
        conv1d_bias=draw.weight(CHANNELS),
        x_proj_weight=draw.weight(delta_rank + 2 * STATE_SIZE, CHANNELS, scale=0.1),
        delta_proj_weight=draw.weight(CHANNELS, delta_rank, scale=0.1),
        out_proj_weight=draw.weight(16, CHANNELS, scale=0.1),
        out_proj_bias=None,
        A=_decay_rates(draw, CHANNELS, STATE_SIZE),
        D=draw.weight(CHANNELS, dtype=torch.float32),
        delta_bias=draw.weight(CHANNELS, dtype=torch.float32),
    )


@sample("mamba_ssm.ops.triton.ssd_combined")
def mamba2_scan(
    library: ModuleType, draw: Draw, heads: int = HEADS, groups: int = 2, batch: int = 1
) -> object:
    return library.mamba_chunk_scan_combined(
        x=draw.tokens(batch, TOKENS, heads, HEAD_SIZE),
        dt=draw.tokens(batch, TOKENS, heads),
        A=_decay_rates(draw, heads),
        B=draw.tokens(batch, TOKENS, groups, STATE_SIZE),
        C=draw.tokens(batch, TOKENS, groups, STATE_SIZE),
        chunk_size=32,
        D=draw.weight(heads, dtype=torch.float32),
        z=draw.tokens(batch, TOKENS, heads, HEAD_SIZE),
        dt_bias=draw.weight(heads, dtype=torch.float32),
        initial_states=draw.weight(batch, heads, HEAD_SIZE, STATE_SIZE),
        seq_idx=seq_idx(draw, batch),
        dt_softplus=True,
        return_final_states=True,
    )


@sample("mamba_ssm.ops.triton.ssd_combined")
def mamba2_layer(library: ModuleType, draw: Draw, mlp_width: int = 0, **changes: object) -> object:
    heads = groups = 2
    width = heads * HEAD_SIZE
    convolved = width + 2 * groups * STATE_SIZE
    arguments = {
        "zxbcdt": draw.tokens(1, TOKENS, 2 * mlp_width + width + convolved + heads),
        "conv1d_weight": draw.weight(convolved, 4, scale=0.5),
        "conv1d_bias": draw.weight(convolved),
        "dt_bias": draw.weight(heads, dtype=torch.float32),
        "A": _decay_rates(draw, heads),
        "D": draw.weight(heads, dtype=torch.float32),
        "chunk_size": 32,
        "seq_idx": seq_idx(draw),
        "rmsnorm_weight": draw.weight(width),
        "outproj_weight": draw.weight(16, mlp_width + width, scale=0.1),
        "outproj_bias": draw.weight(16),
        "headdim": HEAD_SIZE,
        "ngroups": groups,
        "norm_before_gate": False,
    }
    return library.mamba_split_conv1d_scan_combined(**arguments | changes)
