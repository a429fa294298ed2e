"""A stand-in with the signatures of FlashAttention 3, as of August 2026."""

from attention_formula import Kernel, call, run


class FlashAttnQKVPackedFunc(Kernel):
    @staticmethod
    def forward(
        ctx, qkv, softmax_scale, causal, q_descale=None, k_descale=None, v_descale=None,
        window_size=(-1, -1), attention_chunk=0, softcap=0.0, deterministic=False, num_heads_q=None,
        sm_margin=0, return_softmax=False,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse) if return_softmax else out


class FlashAttnFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, softmax_scale, causal, qv=None, q_descale=None, k_descale=None,
        v_descale=None, window_size=(-1, -1), attention_chunk=0, softcap=0.0, num_splits=1,
        pack_gqa=None, deterministic=False, sm_margin=0, return_softmax=False,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse) if return_softmax else out


class FlashAttnVarlenFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, cu_seqlens_q, cu_seqlens_k, seqused_q, seqused_k, max_seqlen_q, max_seqlen_k,
        softmax_scale, causal, qv=None, q_descale=None, k_descale=None, v_descale=None,
        window_size=(-1, -1), attention_chunk=0, softcap=0.0, num_splits=1, pack_gqa=None,
        deterministic=False, sm_margin=0, return_softmax=False,
    ):  # fmt: skip
        out, lse = run(locals())
        return (out, lse) if return_softmax else out


def flash_attn_qkvpacked_func(
    qkv, softmax_scale=None, causal=False, q_descale=None, k_descale=None, v_descale=None,
    window_size=(-1, -1), attention_chunk=0, softcap=0.0, deterministic=False, num_heads_q=None,
    sm_margin=0, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnQKVPackedFunc, locals())


def flash_attn_func(
    q, k, v, softmax_scale=None, causal=False, qv=None, q_descale=None, k_descale=None,
    v_descale=None, window_size=(-1, -1), attention_chunk=0, softcap=0.0, num_splits=1,
    pack_gqa=None, deterministic=False, sm_margin=0, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnFunc, locals())


def flash_attn_varlen_func(
    q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, seqused_q=None, seqused_k=None,
    softmax_scale=None, causal=False, qv=None, q_descale=None, k_descale=None, v_descale=None,
    window_size=(-1, -1), attention_chunk=0, softcap=0.0, num_splits=1, pack_gqa=None,
    deterministic=False, sm_margin=0, return_attn_probs=False,
):  # fmt: skip
    return call(FlashAttnVarlenFunc, locals())


def flash_attn_with_kvcache(q, k_cache, v_cache):
    raise NotImplementedError("transformers imports it, but only generation calls it")
