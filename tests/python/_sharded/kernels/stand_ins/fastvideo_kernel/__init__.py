"""A stand-in with the signatures of fastvideo-kernel 0.3.2."""

from .block_sparse_attn import block_sparse_attn as block_sparse_attn
from .block_sparse_attn import block_sparse_attn_from_indices as block_sparse_attn_from_indices
from .ops import sliding_tile_attention as sliding_tile_attention
from .ops import video_sparse_attn as video_sparse_attn
from .ops import video_sparse_attn_bshd as video_sparse_attn_bshd
