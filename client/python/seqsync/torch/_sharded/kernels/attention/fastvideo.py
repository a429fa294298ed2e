"""Entries for FastVideo's video sparse attention (VSA) and sliding tile attention (STA).

They are in the package `fastvideo_kernel`, and in its predecessors `vsa` and `st_attn`.
"""

from __future__ import annotations

import torch

from seqsync.torch._sharded.kernels.attention.by_heads import split_heads
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Operand
from seqsync.torch._sharded.kernels.run import run_local, wrap_results
from seqsync.torch._sharded.kernels.split import local_part
from seqsync.torch._sharded.kernels.table import entry, function_entry


def _video_sparse(kernel: KernelCall) -> object:
    split = split_heads(kernel)
    return wrap_results(kernel, split, run_local(kernel, split))


def _block_sparse(kernel: KernelCall) -> object:
    """On Hopper GPUs, the log-sum-exp has a last axis of length 1."""
    split = split_heads(kernel)
    result = run_local(kernel, split)
    _, lse, *_ = result
    out_labels, lse_labels = kernel.results
    if lse is not None and lse.shape[len(lse_labels) :] == (1,):
        kernel.results = [out_labels, [*lse_labels, None]]
    return wrap_results(kernel, split, result)


def _sliding_tile(kernel: KernelCall) -> object:
    """`window_size` is a list with the window of each head."""
    windows = kernel.arguments["window_size"]
    heads = kernel.first.tensor.shape[1]
    if not isinstance(windows, list | tuple) or len(windows) != heads:
        raise Declined("window_size is no list with one window for each head")
    split = split_heads(kernel)
    indices = Operand(torch.arange(heads, device="cpu"), ["h"])
    own_heads = local_part(kernel.op.call, indices, split).tolist()
    result = run_local(kernel, split, window_size=[windows[head] for head in own_heads])
    return wrap_results(kernel, split, result)


_SIZES = "variable_block_sizes:* q_variable_block_sizes:*"
function_entry(
    "ops.video_sparse_attn vsa.video_sparse_attn",
    f"q:bhT* k:bhK* v:bhK* compress_attn_weight:bhT* {_SIZES} -> bhT* | topk block_size",
    _video_sparse,
)
function_entry(
    "ops.video_sparse_attn_bshd",
    f"q:bTh* k:bKh* v:bKh* compress_attn_weight:bTh* {_SIZES} -> bTh* | topk block_size",
    _video_sparse,
)

# The functions differ in how they list the key blocks that each query block sees.
_BLOCKS = """block_map:bh**/h** q2k_idx:bh** q2k_num:bh* variable_block_sizes:*
    logical_block_map_128:bh**/h** logical_variable_block_sizes_128:*
    logical_block_map_256:bh**/h** logical_variable_block_sizes_256:*"""
function_entry(
    """block_sparse_attn.block_sparse_attn block_sparse_attn.block_sparse_attn_from_indices
    block_sparse_attn_256.block_sparse_attn_128 block_sparse_attn_256.block_sparse_attn_256""",
    f"q:bhT* k:bhK* v:bhK* {_BLOCKS} -> bhT* bhT",
    _block_sparse,
)
function_entry(
    """block_sparse_attn_256.block_sparse_attn_256_bshd
    block_sparse_attn_256.block_sparse_attn_128_bshd""",
    f"q:bTh* k:bKh* v:bKh* {_BLOCKS} -> bTh* bhT",
    _block_sparse,
)
# `vsa.block_sparse_attn` is one of these operators, depending on the GPU.
entry(
    "vsa::block_sparse_attn_triton",
    f"q:bhT* k:bhK* v:bhK* {_BLOCKS} -> bhT* bhT",
    _block_sparse,
)
entry(
    "vsa::block_sparse_attn_SM90",
    f"q_padded:bhT* k_padded:bhK* v_padded:bhK* {_BLOCKS} -> bhT* bhT",
    _block_sparse,
)

function_entry(
    "ops.sliding_tile_attention st_attn.sliding_tile_attention",
    """q:bhT* k:bhK* v:bhK* q_all:bhT* k_all:bhK* v_all:bhK* -> bhT*
    | window_size text_length has_text seq_shape dit_seq_shape""",
    _sliding_tile,
)
