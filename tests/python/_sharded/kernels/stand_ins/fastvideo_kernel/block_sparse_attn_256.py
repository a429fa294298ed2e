from video_formula import block_sparse, require_plain


def _tokens_first(q, k, v, *blocks):
    out, lse = block_sparse(*(x.transpose(1, 2) for x in (q, k, v)), *blocks)
    return out.transpose(1, 2).contiguous(), lse


def block_sparse_attn_128(q, k, v, logical_block_map_128, logical_variable_block_sizes_128):
    require_plain(locals())
    return block_sparse(q, k, v, logical_block_map_128, logical_variable_block_sizes_128, 128)


def block_sparse_attn_128_bshd(q, k, v, logical_block_map_128, logical_variable_block_sizes_128):
    require_plain(locals())
    return _tokens_first(q, k, v, logical_block_map_128, logical_variable_block_sizes_128, 128)


def block_sparse_attn_256(q, k, v, logical_block_map_256, logical_variable_block_sizes_256):
    require_plain(locals())
    return block_sparse(q, k, v, logical_block_map_256, logical_variable_block_sizes_256, 256)


def block_sparse_attn_256_bshd(q, k, v, logical_block_map_256, logical_variable_block_sizes_256):
    require_plain(locals())
    return _tokens_first(q, k, v, logical_block_map_256, logical_variable_block_sizes_256, 256)
