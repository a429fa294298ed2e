"""Entries for Liger's layers, which all stay on the tokens that each rank has.

Its losses are in losses.py. Several kernels overwrite a tensor if it is contiguous, and else work
on a copy. A shard may be contiguous although the whole tensor is not, so the rules below protect
values that survive in one process.
"""

from __future__ import annotations

from seqsync.torch._sharded.kernels.pattern import KernelCall
from seqsync.torch._sharded.kernels.run import begin_split, run_local, run_split, wrap_results
from seqsync.torch._sharded.kernels.split import choose_split, local_part
from seqsync.torch._sharded.kernels.table import entry


def _norm(kernel: KernelCall) -> object:
    """With `in_place`, the backward pass overwrites a gradient that a residual may share."""
    if kernel.arguments.get("in_place"):
        return run_split(kernel, in_place=False)
    return run_split(kernel)


def _rotary(kernel: KernelCall) -> object:
    """The kernel rotates in place if the memory is in the order [samples, tokens, heads, dim]."""
    begin_split(kernel)
    split = choose_split(kernel, "its tokens are too few to split, or fewer than those of cos")
    copies = {}
    for name in "q", "k":
        operand = kernel.operands[name]
        if not operand.tensor.transpose(1, 2).is_contiguous():
            copies[name] = local_part(kernel.op.call, operand, split).clone()
    return wrap_results(kernel, split, run_local(kernel, split, **copies))


_RMS = "eps offset casting_mode in_place row_mode"
entry("rms_norm.LigerRMSNormFunction", f"X:...* W:* -> ...* | {_RMS}", _norm)
entry(
    "fused_add_rms_norm.LigerFusedAddRMSNormFunction",
    f"X:...* R:...* W:* -> ...* ...* | {_RMS}",
    _norm,
)
entry("layer_norm.LigerLayerNormFunction", "X:...* W:* B:* -> ...* | eps")

entry("swiglu.LigerSiLUMulFunction", "a:...* b:...* -> ...* | gate_multiplier down_multiplier")
entry("swiglu.LigerFusedGateUpSiLUMulFunction", "y:...* -> ...* | in_place")
entry("geglu.LigerGELUMulFunction", "a:...* b:...* -> ...*")

# These kernels have one layout, whatever `unsqueeze_dim` says.
entry(
    "rope.LigerRopeFunction",
    "q:b*t* k:b*t* cos:bt*/t* sin:bt*/t* position_ids:bt/t -> b*t* b*t* | unsqueeze_dim rotary_dim",
    _rotary,
)
entry(
    "qwen2vl_mrope.LigerQwen2VLMRopeFunction",
    "q:b*t* k:b*t* cos:*bt* sin:*bt* -> b*t* b*t* | mrope_section unsqueeze_dim",
    _rotary,
)

# These experts have no capacity, so no token displaces another.
entry(
    "fused_moe.LigerFusedMoEFunction",
    "x:n* gate_up_proj:*** down_proj:*** top_k_index:n* top_k_weights:n* -> n*",
)
