"""A stand-in with the signatures of vsa 0.0.4, on a Hopper GPU."""

from video_formula import require_plain, video_sparse

from . import block_sparse_wrapper

block_sparse_attn = block_sparse_wrapper.block_sparse_attn_SM90


def video_sparse_attn(q, k, v, variable_block_sizes, topk, block_size, compress_attn_weight=None):
    require_plain(locals())
    sizes = variable_block_sizes, variable_block_sizes
    return video_sparse(q, k, v, *sizes, topk, block_size, compress_attn_weight)
