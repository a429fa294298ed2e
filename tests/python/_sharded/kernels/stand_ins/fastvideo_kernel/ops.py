from video_formula import require_plain, sliding_tile, video_sparse

from . import block_sparse_attn_256 as block_sparse_attn_256  # the library imports it here too


def sliding_tile_attention(q, k, v, window_size, text_length, has_text=True, seq_shape="30x48x80"):
    require_plain(locals())
    assert (text_length, has_text, seq_shape) == (0, False, "18x48x80")
    return sliding_tile(q, k, v, window_size)


def video_sparse_attn(
    q, k, v, variable_block_sizes, q_variable_block_sizes, topk, block_size=64,
    compress_attn_weight=None,
):  # fmt: skip
    require_plain(locals())
    sizes = variable_block_sizes, q_variable_block_sizes
    return video_sparse(q, k, v, *sizes, topk, block_size, compress_attn_weight)


def video_sparse_attn_bshd(
    q, k, v, variable_block_sizes, q_variable_block_sizes, topk, block_size=64,
    compress_attn_weight=None,
):  # fmt: skip
    require_plain(locals())
    q, k, v, gate = (x.transpose(1, 2) for x in (q, k, v, compress_attn_weight))
    sizes = variable_block_sizes, q_variable_block_sizes
    return video_sparse(q, k, v, *sizes, topk, block_size, gate).transpose(1, 2).contiguous()
