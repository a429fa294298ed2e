import torch
from video_formula import block_sparse, require_plain

_library = torch.library.Library("vsa", "DEF")


def _operator(name, operands, function):
    tensors = ", ".join(f"Tensor {x}" for x in (*operands, "block_map", "variable_block_sizes"))
    _library.define(f"{name}({tensors}) -> (Tensor, Tensor)")
    _library.impl(name, function, "CompositeImplicitAutograd")
    return getattr(torch.ops.vsa, name).default


def _triton(q, k, v, block_map, sizes):
    require_plain(locals())
    return block_sparse(q, k, v, block_map, sizes)


def _hopper(*operands):
    out, lse = _triton(*operands)
    return out, lse[..., None]


block_sparse_attn_triton = _operator("block_sparse_attn_triton", "qkv", _triton)
block_sparse_attn_SM90 = _operator(  # noqa: N816
    "block_sparse_attn_SM90", ["q_padded", "k_padded", "v_padded"], _hopper
)
