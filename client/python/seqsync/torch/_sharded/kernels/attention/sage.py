"""Entries for SageAttention 1, 2 and 3, and for SpargeAttn, which builds on it.

Their means, scales and selected blocks each belong to one head of one sample. Only the
variable-length form takes the mean of the keys over all documents.
"""

from __future__ import annotations

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.kernels.attention.by_heads import count_heads, split_heads
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall
from seqsync.torch._sharded.kernels.run import run_local, wrap_results
from seqsync.torch._sharded.kernels.split import local_part
from seqsync.torch._sharded.kernels.table import function_entry


def _sage(kernel: KernelCall) -> object:
    """Some releases subtract the mean of the keys from `k` in place, and others do not.

    So the kernel gets a copy, whose version shows whether the script's `k` has to change too.
    """
    split = split_heads(kernel)
    k, labels = kernel.operands["k"]
    local = _versioned_copy(local_part(kernel.op.call, kernel.operands["k"], split))
    version = compat.version(local)
    aliases = {name: local for name in "qkv" if kernel.arguments[name] is kernel.arguments["k"]}
    result = wrap_results(kernel, split, run_local(kernel, split, **aliases))
    if compat.version(local) != version:
        k.sub_(k.mean(labels.index("K"), keepdim=True))
    return result


def _versioned_copy(x: Tensor) -> Tensor:
    """A tensor that is made in inference mode does not count its writes."""
    with torch.inference_mode(False):
        copy = torch.empty_like(x)
    return copy.copy_(x)


def _sparge(kernel: KernelCall) -> object:
    if count_heads(kernel, "k") != count_heads(kernel):
        raise Declined("it gives a shared K/V head the threshold of the first query head")
    split = split_heads(kernel)
    return wrap_results(kernel, split, run_local(kernel, split))


# They also accept and ignore the options of `scaled_dot_product_attention`.
_OPTIONS = "is_causal sm_scale smooth_k dropout_p=0 scale enable_gqa"
_MASK = "attn_mask:bhTK/hTK/TK"
# A threshold is a number, or a tensor with no axis or with one value for each head.
_THRESHOLDS = "simthreshd1:h/ cdfthreshd:h/ topk:h/ pvthreshd:h/"

for _layout, _queries, _keys in ("HND", "bhT*", "bhK*"), ("NHD", "bTh*", "bKh*"):
    _operands = f"q:{_queries} k:{_keys} v:{_keys}"
    function_entry(
        """core.sageattn core.sageattn_qk_int8_pv_fp16_triton core.sageattn_qk_int8_pv_fp16_cuda
        core.sageattn_qk_int8_pv_fp8_cuda core.sageattn_qk_int8_pv_fp8_cuda_sm90""",
        f"""{_operands} {_MASK} -> {_queries} bhT | tensor_layout={_layout} {_OPTIONS}
        smooth_v return_lse quantization_backend qk_quant_gran pv_accum_dtype""",
        _sage,
    )
    function_entry(
        """core.spas_sage2_attn_meansim_cuda core.spas_sage2_attn_meansim_topk_cuda
        core.spas_sage_attn_meansim_cuda core.spas_sage_attn_meansim_topk_cuda
        core.block_sparse_sage2_attn_cuda""",
        f"""{_operands} mask_id:bh** {_THRESHOLDS} -> {_queries} | tensor_layout={_layout}
        dropout_p=0 is_causal scale smooth_k attention_sink output_dtype
        simthreshd1 cdfthreshd topk pvthreshd""",
        _sparge,
    )
function_entry(
    "core.sageattn_varlen",
    f"""q:Th* k:Kh* v:Kh* cu_seqlens_q:* cu_seqlens_k:* -> Th*
    | max_seqlen_q max_seqlen_k {_OPTIONS}""",
    _sage,
)
function_entry(
    "api.sageattn3_blackwell",
    f"q:bhT* k:bhK* v:bhK* -> bhT* | per_block_mean {_OPTIONS}",
    _sage,
)
