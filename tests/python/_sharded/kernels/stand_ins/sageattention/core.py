import torch
from video_formula import quantized, require_plain


def _attend(arguments):
    require_plain(arguments)
    out, lse = quantized(
        *(arguments[name] for name in ("q", "k", "v", "tensor_layout")),
        is_seen=arguments.get("attn_mask"),
        scale=arguments["sm_scale"],
        is_causal=arguments["is_causal"],
    )
    return (out, lse) if arguments["return_lse"] else out


def sageattn(
    q, k, v, tensor_layout="HND", is_causal=False, sm_scale=None, return_lse=False, **kwargs
):
    require_plain({"q": q, "k": k, "v": v})
    out, lse = quantized(q, k, v, tensor_layout, scale=sm_scale, is_causal=is_causal)
    return (out, lse) if return_lse else out


def sageattn_qk_int8_pv_fp16_triton(
    q, k, v, tensor_layout="HND", quantization_backend="triton", is_causal=False, attn_mask=None,
    sm_scale=None, smooth_k=True, return_lse=False, **kwargs,
):  # fmt: skip
    return _attend(locals())


def sageattn_qk_int8_pv_fp16_cuda(
    q, k, v, tensor_layout="HND", is_causal=False, qk_quant_gran="per_thread", sm_scale=None,
    pv_accum_dtype="fp32", smooth_k=True, smooth_v=False, return_lse=False, **kwargs,
):  # fmt: skip
    return _attend(locals())


def sageattn_qk_int8_pv_fp8_cuda(
    q, k, v, tensor_layout="HND", is_causal=False, qk_quant_gran="per_thread", sm_scale=None,
    pv_accum_dtype="fp32+fp16", smooth_k=True, smooth_v=False, return_lse=False, **kwargs,
):  # fmt: skip
    return _attend(locals())


def sageattn_qk_int8_pv_fp8_cuda_sm90(
    q, k, v, tensor_layout="HND", is_causal=False, qk_quant_gran="per_thread", sm_scale=None,
    pv_accum_dtype="fp32+fp32", smooth_k=True, return_lse=False, **kwargs,
):  # fmt: skip
    return _attend(locals())


def sageattn_varlen(
    q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, is_causal=False, sm_scale=None,
    smooth_k=True, **kwargs,
):  # fmt: skip
    require_plain(locals())
    assert (cu_seqlens_q[-1], cu_seqlens_k[-1]) == (len(q), len(k))
    q_documents = torch.repeat_interleave(cu_seqlens_q.diff())
    k_documents = torch.repeat_interleave(cu_seqlens_k.diff())
    is_seen = q_documents[:, None] == k_documents
    return quantized(q[None], k[None], v[None], "NHD", is_seen=is_seen, scale=sm_scale)[0][0]
