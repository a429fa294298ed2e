"""Samples of the sparse and quantized attention kernels of video models.

Their 5 heads divide among none of 2, 3 and 4 ranks. Only VSA has a backward pass.
"""

from __future__ import annotations

from types import ModuleType

import torch
from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample

HEADS = 5
HEAD_DIM = 64
TOKENS = 256
BLOCKS = 3  # of VSA
WINDOWS = [(1, 1, 1), (3, 3, 3), (1, 3, 5), (3, 1, 1), (1, 5, 3)]  # in tiles, for each head
WAN_TOKENS = 18 * 48 * 80  # the shortest sequence that STA takes on a GPU


def _heads_first(draw: Draw, tokens: int = TOKENS, head_dim: int = HEAD_DIM) -> list[Tensor]:
    return [draw.tokens(1, HEADS, tokens, head_dim, axis=2) for _ in "qkv"]


def _tokens_first(draw: Draw, tokens: int = TOKENS) -> list[Tensor]:
    return [draw.tokens(1, tokens, HEADS, HEAD_DIM) for _ in "qkv"]


def _block_sizes(draw: Draw, block: int) -> Tensor:
    """How many tokens of each block are no padding."""
    return torch.tensor([block, block - 8, block], dtype=torch.int32, device=draw.device)


def _block_map(draw: Draw, queries: int = BLOCKS, keys: int = BLOCKS) -> Tensor:
    """The key blocks that each query block sees, which always include the first."""
    is_seen = draw.integers(2, 1, HEADS, queries, keys).bool()
    is_seen[..., 0] = True
    return is_seen


def _without_lse_gradient(result: tuple[Tensor, Tensor]) -> object:
    out, lse = result
    return out, lse.detach()


# FastVideo


@sample("fastvideo_kernel")
def fastvideo_vsa(library: ModuleType, draw: Draw) -> object:
    sizes = _block_sizes(draw, 64)
    gate = draw.tokens(1, HEADS, BLOCKS * 64, HEAD_DIM, axis=2)
    q, k, v = _heads_first(draw, BLOCKS * 64)
    return library.video_sparse_attn(q, k, v, sizes, sizes, 2, (4, 4, 4), gate)


@sample("fastvideo_kernel")
def fastvideo_vsa_bshd(library: ModuleType, draw: Draw) -> object:
    sizes = _block_sizes(draw, 128)
    gate = draw.tokens(1, BLOCKS * 128, HEADS, HEAD_DIM)
    q, k, v = _tokens_first(draw, BLOCKS * 128)
    return library.video_sparse_attn_bshd(q, k, v, sizes, sizes, 2, (2, 8, 8), gate)


@sample("fastvideo_kernel", "fastvideo_block_sparse")
@sample("vsa", "vsa_block_sparse")
def block_sparse(library: ModuleType, draw: Draw) -> object:
    q, k, v = _heads_first(draw, BLOCKS * 64)
    result = library.block_sparse_attn(q, k, v, _block_map(draw), _block_sizes(draw, 64))
    return _without_lse_gradient(result)


@sample("fastvideo_kernel")
def fastvideo_block_indices(library: ModuleType, draw: Draw) -> object:
    is_seen = _block_map(draw).int()
    indices = is_seen.argsort(dim=-1, descending=True, stable=True)
    q, k, v = _heads_first(draw, BLOCKS * 64)
    sizes = _block_sizes(draw, 64)
    result = library.block_sparse_attn_from_indices(q, k, v, indices, is_seen.sum(-1), sizes)
    return _without_lse_gradient(result)


@sample("fastvideo_kernel.block_sparse_attn_256")
def fastvideo_block_sparse_bshd(library: ModuleType, draw: Draw) -> object:
    q, k, v = _tokens_first(draw, BLOCKS * 128)
    result = library.block_sparse_attn_128_bshd(q, k, v, _block_map(draw), _block_sizes(draw, 128))
    return _without_lse_gradient(result)


@sample("vsa")
def vsa_attention(library: ModuleType, draw: Draw) -> object:
    q, k, v = _heads_first(draw, BLOCKS * 64)
    return library.video_sparse_attn(q, k, v, _block_sizes(draw, 64), 2, (4, 4, 4))


@sample("vsa.block_sparse_wrapper")
def vsa_block_sparse_triton(library: ModuleType, draw: Draw) -> object:
    """On Hopper GPUs, `vsa_block_sparse` runs the other operator."""
    q, k, v = _heads_first(draw, BLOCKS * 64)
    result = library.block_sparse_attn_triton(q, k, v, _block_map(draw), _block_sizes(draw, 64))
    return _without_lse_gradient(result)


@sample("fastvideo_kernel", "fastvideo_sta")
@sample("st_attn", "st_attn")
@torch.no_grad()
def sliding_tile_attention(library: ModuleType, draw: Draw) -> object:
    tokens = WAN_TOKENS if draw.device.type == "cuda" else 180  # a token for each tile
    q, k, v = _heads_first(draw, tokens, head_dim=128)
    return library.sliding_tile_attention(q, k, v, WINDOWS, 0, False, "18x48x80")


# SageAttention and SpargeAttn


@sample("sageattention")
@torch.no_grad()
def sage_attention(library: ModuleType, draw: Draw) -> object:
    """The keys are results too, because version 1 changes them."""
    q, k, v = _heads_first(draw)
    grouped = [draw.tokens(1, TOKENS, heads, HEAD_DIM) for heads in (2 * HEADS, HEADS, HEADS)]
    out = library.sageattn(q, k, v, is_causal=True)
    return out, k, library.sageattn(*grouped, tensor_layout="NHD", sm_scale=0.2)


@sample("sageattention")
@torch.no_grad()
def sage_attention_triton(library: ModuleType, draw: Draw) -> object:
    mask = _block_map(draw, TOKENS, TOKENS)
    return library.sageattn_qk_int8_pv_fp16_triton(
        *_tokens_first(draw), tensor_layout="NHD", attn_mask=mask, return_lse=True
    )


@sample("sageattention")
@torch.no_grad()
def sage_attention_varlen(library: ModuleType, draw: Draw) -> object:
    q, k, v = (draw.tokens(TOKENS, HEADS, HEAD_DIM, axis=0) for _ in "qkv")
    bounds = torch.tensor([0, 150, TOKENS], dtype=torch.int32, device=draw.device)
    return library.sageattn_varlen(q, k, v, bounds, bounds, 150, 150), k


@sample("sageattn3")
@torch.no_grad()
def sage_attention_3(library: ModuleType, draw: Draw) -> object:
    q, k, v = _heads_first(draw)
    return library.sageattn3_blackwell(q, k, v), k


@sample("spas_sage_attn")
@torch.no_grad()
def sparge_attention(library: ModuleType, draw: Draw) -> object:
    thresholds = torch.linspace(0.3, 0.9, HEADS, device=draw.device)
    return (
        library.spas_sage2_attn_meansim_topk_cuda(*_heads_first(draw), topk=thresholds),
        library.spas_sage2_attn_meansim_cuda(
            *_tokens_first(draw), simthreshd1=-0.1, cdfthreshd=thresholds, tensor_layout="NHD"
        ),
    )
