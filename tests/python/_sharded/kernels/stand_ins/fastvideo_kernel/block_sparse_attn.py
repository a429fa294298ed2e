import torch
from video_formula import block_sparse, require_plain


def block_sparse_attn_from_indices(q, k, v, q2k_idx, q2k_num, variable_block_sizes):
    """Its log-sum-exp has the shape of that on Hopper GPUs."""
    require_plain(locals())
    is_listed = torch.arange(q2k_idx.shape[3]) < q2k_num[..., None]
    block_map = torch.zeros_like(is_listed).scatter(3, q2k_idx, is_listed)
    out, lse = block_sparse(q, k, v, block_map, variable_block_sizes)
    return out, lse[..., None]


def block_sparse_attn(q, k, v, block_map, variable_block_sizes):
    require_plain(locals())
    return block_sparse(q, k, v, block_map, variable_block_sizes)
