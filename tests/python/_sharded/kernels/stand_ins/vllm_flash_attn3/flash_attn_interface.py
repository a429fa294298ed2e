"""A stand-in with the signatures of the Hub's kernels-community/vllm-flash-attn3.

Like early versions of FlashAttention 3, it always returns the log-sum-exp.
"""

from attention_formula import Kernel, call, run


class FlashAttnFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, softmax_scale, causal, qv=None, q_descale=None, k_descale=None,
        v_descale=None, window_size=(-1, -1), softcap=0.0, num_splits=1, pack_gqa=None,
        deterministic=False, sm_margin=0, s_aux=None,
    ):  # fmt: skip
        return run(locals())


class FlashAttnVarlenFunc(Kernel):
    @staticmethod
    def forward(
        ctx, q, k, v, cu_seqlens_q, cu_seqlens_k, seqused_q, seqused_k, max_seqlen_q, max_seqlen_k,
        softmax_scale, causal, qv=None, q_descale=None, k_descale=None, v_descale=None,
        window_size=(-1, -1), softcap=0.0, num_splits=1, pack_gqa=None, deterministic=False,
        sm_margin=0, s_aux=None,
    ):  # fmt: skip
        return run(locals())


def flash_attn_func(
    q, k, v, softmax_scale=None, causal=False, qv=None, q_descale=None, k_descale=None,
    v_descale=None, window_size=(-1, -1), softcap=0.0, num_splits=1, pack_gqa=None,
    deterministic=False, sm_margin=0, s_aux=None,
):  # fmt: skip
    return call(FlashAttnFunc, locals())


def flash_attn_varlen_func(
    q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, seqused_q=None, seqused_k=None,
    softmax_scale=None, causal=False, qv=None, q_descale=None, k_descale=None, v_descale=None,
    window_size=(-1, -1), softcap=0.0, num_splits=1, pack_gqa=None, deterministic=False,
    sm_margin=0, s_aux=None,
):  # fmt: skip
    return call(FlashAttnVarlenFunc, locals())
