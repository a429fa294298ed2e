"""Entries for scans and causal convolutions.

Both mix the tokens of a sequence, but keep heads or channels apart. So each rank runs the kernel
on all tokens of some heads, and document boundaries and states need no special care.
"""

from __future__ import annotations

from seqsync.torch._sharded.kernels.attention.padding import pad, unpad
from seqsync.torch._sharded.kernels.pattern import KernelCall, Operand
from seqsync.torch._sharded.kernels.run import begin_split, run_local, run_split, wrap_results
from seqsync.torch._sharded.kernels.split import choose_split, local_part
from seqsync.torch._sharded.kernels.table import entry

# flash-linear-attention. With `cu_seqlens`, the batch has one row and is never split, while the
# states have a row for each document.

_DOCUMENTS = "cu_seqlens:* cu_seqlens_cpu:* chunk_indices:**"
_OPERANDS = f"q:bTh* k:bTh* v:bTh* initial_state:bh** {_DOCUMENTS}"
_OPTIONS = "scale output_final_state state_v_first chunk_size"
_DELTA_OPTIONS = f"""{_OPTIONS} use_qk_l2norm_in_kernel use_gate_in_kernel
    use_beta_sigmoid_in_kernel allow_neg_eigval disable_recompute"""


def _require_tokens_first(kernel: KernelCall) -> None:
    """Versions without `cu_seqlens` may take [samples, heads, tokens, dim], with no flag for it."""
    kernel.require("cu_seqlens")


def _chunked(kernel: KernelCall) -> object:
    _require_tokens_first(kernel)
    return run_split(kernel)


def _kda(kernel: KernelCall) -> object:
    """The kernel reads the gate's parameters as flat arrays, one head after another."""
    _require_tokens_first(kernel)
    begin_split(kernel)
    split = choose_split(kernel, "it has only one head and one sequence")

    heads = kernel.arguments["v"].shape[2]
    parameters = {}
    for name in ("A_log", "dt_bias"):
        if name in kernel.operands:
            by_head = Operand(kernel.arguments[name].reshape(heads, -1), ["h", None])
            parameters[name] = local_part(kernel.op.call, by_head, split).flatten()
    return wrap_results(kernel, split, run_local(kernel, split, **parameters))


entry(
    "chunk.ChunkGatedDeltaRuleFunction",
    f"{_OPERANDS} g:bTh beta:bTh A_log:h dt_bias:h -> bTh* bh** | {_DELTA_OPTIONS}",
    _chunked,
)
entry(
    "chunk.ChunkDeltaRuleFunction",
    f"{_OPERANDS} beta:bTh -> bTh* bh** | {_OPTIONS} use_qk_l2norm_in_kernel",
    _chunked,
)
entry("chunk.ChunkGLAFunction", f"{_OPERANDS} g:bTh* -> bTh* bh** | {_OPTIONS}", _chunked)
entry(
    "chunk.ChunkSimpleGLAFunction",
    f"{_OPERANDS} g:bTh g_gamma:h -> bTh* bh** | {_OPTIONS}",
    _chunked,
)
entry(
    "chunk.ChunkKDAFunction",
    f"""{_OPERANDS} g:bTh* beta:bTh A_log:*/**** dt_bias:* -> bTh* bh**
    | {_DELTA_OPTIONS} safe_gate lower_bound""",
    _kda,
)
entry(
    "ops.CausalConv1dFunction",
    f"""x:bTc weight:c* bias:c residual:bTc initial_state:bc* {_DOCUMENTS} -> bTc bc*
    | output_final_state activation chunk_size""",
)
# Its layers turn a padded batch into packed documents, as FlashAttention's do.
entry("padding.IndexFirstAxis", "x:T... indices:* -> *...", unpad)
entry("padding.IndexPutFirstAxis", "x:T... indices:* -> *... | first_axis_dim", pad)

# causal-conv1d


def _causal_conv1d(kernel: KernelCall) -> object:
    """If the channels come last in memory, the kernel needs a multiple of 8 of them."""
    has_channels_last = kernel.arguments["x"].stride(2) != 1
    return run_split(kernel, 8 if has_channels_last else 1)


entry(
    "causal_conv1d_interface.CausalConv1dFn",
    """x:bcT weight:c* bias:c seq_idx:bT initial_states:bc* -> bcT bc*
    | return_final_states activation""",
    _causal_conv1d,
)

# Mamba and Mamba 2. Groups of channels or heads share B and C, as query heads share K and V.


def _selective_scan(kernel: KernelCall) -> object:
    """B and C with three axes are one group, as the kernel also takes them."""
    for name in ("B", "C"):
        x = kernel.arguments[name]
        if x.ndim == 3:
            batch, *others = kernel.operands[name].labels
            kernel.operands[name] = Operand(x.unsqueeze(1), [batch, "h", *others])
    return run_split(kernel)


entry(
    "selective_scan_interface.SelectiveScanFn",
    """u:bhT delta:bhT A:h* B:h*/b*T/bh*T C:h*/b*T/bh*T D:h z:bhT delta_bias:h -> bhT bh*
    | delta_softplus return_last_state""",
    _selective_scan,
)
entry(
    "ssd_combined.MambaChunkScanCombinedFn",
    """x:bTh* dt:bTh A:h B:bTh* C:bTh* D:h/h* z:bTh* dt_bias:h initial_states:bh** seq_idx:bT
    cu_seqlens:* -> bTh* bh** bh**
    | chunk_size dt_softplus dt_limit return_final_states return_varlen_states state_dtype""",
)
