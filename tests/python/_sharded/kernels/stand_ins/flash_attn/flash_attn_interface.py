"""A stand-in with the signatures of FlashAttention 2.8.4."""

import torch
from attention_formula import Kernel, call, run


class FlashAttnQKVPackedFunc(Kernel):
    @staticmethod
    def forward(
        ctx, qkv, dropout_p, softmax_scale, causal, window_size, softcap, alibi_slopes,
        deterministic, return_softmax, is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


class FlashAttnVarlenQKVPackedFunc(Kernel):
    @staticmethod
    def forward(
        ctx, qkv, cu_seqlens, max_seqlen, dropout_p, softmax_scale, causal, window_size, softcap,
        alibi_slopes, deterministic, return_softmax, is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


class FlashAttnKVPackedFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, kv, dropout_p, softmax_scale, causal, window_size, softcap, alibi_slopes,
        deterministic, return_softmax, is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


class FlashAttnVarlenKVPackedFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, kv, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, dropout_p,
        softmax_scale, causal, window_size, softcap, alibi_slopes, deterministic, return_softmax,
        is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


class FlashAttnFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, dropout_p, softmax_scale, causal, window_size, softcap, alibi_slopes,
        deterministic, return_softmax, is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


class FlashAttnVarlenFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, dropout_p,
        softmax_scale, causal, window_size, softcap, alibi_slopes, deterministic, return_softmax,
        block_table, is_grad_enabled,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse, torch.empty(0)) if return_softmax else out


def flash_attn_qkvpacked_func(
    qkv, dropout_p=0.0, softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0,
    alibi_slopes=None, deterministic=False, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnQKVPackedFunc, locals())


def flash_attn_kvpacked_func(
    q, kv, dropout_p=0.0, softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0,
    alibi_slopes=None, deterministic=False, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnKVPackedFunc, locals())


def flash_attn_func(
    q, k, v, dropout_p=0.0, softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0,
    alibi_slopes=None, deterministic=False, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnFunc, locals())


def flash_attn_varlen_qkvpacked_func(
    qkv, cu_seqlens, max_seqlen, dropout_p=0.0, softmax_scale=None, causal=False,
    window_size=(-1, -1), softcap=0.0, alibi_slopes=None, deterministic=False,
    return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnVarlenQKVPackedFunc, locals())


def flash_attn_varlen_kvpacked_func(
    q, kv, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, dropout_p=0.0,
    softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0, alibi_slopes=None,
    deterministic=False, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnVarlenKVPackedFunc, locals())


def flash_attn_varlen_func(
    q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, dropout_p=0.0,
    softmax_scale=None, causal=False, window_size=(-1, -1), softcap=0.0, alibi_slopes=None,
    deterministic=False, return_attn_probs=False, block_table=None,
):  # fmt: skip
    return call(FlashAttnVarlenFunc, locals())


def flash_attn_with_kvcache(q, k_cache, v_cache):
    raise NotImplementedError("transformers imports it, but only generation calls it")
