"""Samples of attention kernels. Their 12 heads divide among 2, 3 and 4 ranks."""

from __future__ import annotations

import importlib
from types import ModuleType

import torch
from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample

TOKENS = 48
HEADS = 12
KV_HEADS = 4
HEAD_DIM = 64
BOUNDS = 0, 29, 30, TOKENS  # of three packed documents
LONGEST = 29


def _batch(draw: Draw, *heads: int) -> Tensor:
    return draw.tokens(2, TOKENS, *heads, HEAD_DIM)


def _packed(draw: Draw, *heads: int) -> Tensor:
    return draw.tokens(TOKENS, *heads, HEAD_DIM, axis=0)


def _bounds(draw: Draw) -> Tensor:
    return torch.tensor(BOUNDS, dtype=torch.int32, device=draw.device)


def _output(result: object) -> object:
    """Some versions also return the log-sum-exp, which has no gradient."""
    return result[0] if isinstance(result, tuple) else result


@sample("flash_attn", "flash_attention_2")
@sample("flash_attn_interface", "flash_attention_3")
@sample("flash_attn.cute", "flash_attention_4")
def flash_attention(library: ModuleType, draw: Draw) -> object:
    q, k, v = (_batch(draw, heads) for heads in (HEADS, KV_HEADS, KV_HEADS))
    return _output(library.flash_attn_func(q, k, v, causal=True))


@sample("flash_attn", "flash_attention_2_varlen")
@sample("flash_attn_interface", "flash_attention_3_varlen")
@sample("flash_attn.cute", "flash_attention_4_varlen")
def flash_attention_varlen(library: ModuleType, draw: Draw) -> object:
    result = library.flash_attn_varlen_func(
        *(_packed(draw, heads) for heads in (HEADS, KV_HEADS, KV_HEADS)),
        cu_seqlens_q=_bounds(draw),
        cu_seqlens_k=_bounds(draw),
        max_seqlen_q=LONGEST,
        max_seqlen_k=LONGEST,
        causal=True,
    )
    return _output(result)


@sample("flash_attn")
def flash_attention_2_packed(library: ModuleType, draw: Draw) -> object:
    bounds = _bounds(draw)
    slopes = torch.linspace(0.01, 0.5, HEADS, device=draw.device)
    q = _packed(draw, HEADS)
    kv = _packed(draw, 2, KV_HEADS)
    return (
        library.flash_attn_qkvpacked_func(_batch(draw, 3, HEADS), alibi_slopes=slopes),
        library.flash_attn_kvpacked_func(
            _batch(draw, HEADS), _batch(draw, 2, KV_HEADS), causal=True
        ),
        library.flash_attn_varlen_qkvpacked_func(_packed(draw, 3, HEADS), bounds, LONGEST),
        library.flash_attn_varlen_kvpacked_func(q, kv, bounds, bounds, LONGEST, LONGEST),
    )


@sample("flash_attn.bert_padding")
def flash_attention_padding(library: ModuleType, draw: Draw) -> object:
    is_token = draw.integers(3, 2, TOKENS) > 0
    rows, indices, *_ = library.unpad_input(_batch(draw), is_token)
    return rows, library.pad_input(rows, indices, 2, TOKENS)


@sample("flash_attn.layers.rotary")
def flash_attention_rotary(library: ModuleType, draw: Draw) -> object:
    angles = draw.weight(TOKENS + 3, HEAD_DIM // 2).detach()
    tables = angles.cos(), angles.sin()
    bounds = _bounds(draw)
    return (
        library.apply_rotary_emb(_batch(draw, 2), *tables, seqlen_offsets=3),
        library.apply_rotary_emb(_packed(draw, 2), *tables, cu_seqlens=bounds, max_seqlen=LONGEST),
        library.apply_rotary_emb_kv_(_batch(draw, 2, 2), *tables, interleaved=True),
        library.apply_rotary_emb_qkv_(_batch(draw, 3, 2), *tables),
        library.apply_rotary_emb_qkv_(_batch(draw, 4), *tables, num_heads_q=2),
    )


@sample("flash_attn_interface")
def flash_attention_3_in_diffusers(library: ModuleType, draw: Draw) -> object:
    """The operator of diffusers has no backward pass."""
    importlib.import_module("diffusers.models.attention_dispatch")
    q, k, v = (_batch(draw, HEADS).detach() for _ in range(3))
    return torch.ops._diffusers_flash_attn_3._flash_attn_forward(q, k, v, None, True)


@sample("xformers.ops")
def xformers_attention(library: ModuleType, draw: Draw) -> object:
    q, k, v = (draw.tokens(1, TOKENS, HEADS, HEAD_DIM) for _ in range(3))
    documents = library.fmha.BlockDiagonalMask.from_seqlens([LONGEST, TOKENS - LONGEST])
    return (
        library.memory_efficient_attention(q, k, v, documents.make_causal()),
        library.memory_efficient_attention(q, k, v, draw.weight(1, HEADS, TOKENS, TOKENS)),
        library.memory_efficient_attention(q.detach(), k.detach(), v.detach()),
    )


@sample("torch.nn.attention.varlen", needs_half=True)
def torch_varlen_attention(library: ModuleType, draw: Draw) -> object:
    q, k, v = (_packed(draw, HEADS) for _ in range(3))
    return library.varlen_attn(q, k, v, _bounds(draw), _bounds(draw), LONGEST, LONGEST)
