"""The attention modules of BLOOM and MPT, which use ALiBi and not the AttentionInterface.

Each function replaces a module's forward in a split call. `attend` is a function of that interface.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.errors import UnsupportedError
from seqsync.torch._models.transformers.mask import Described


def _bloom(
    attend: Any, module: Any, x: Tensor, residual: Tensor, *, attention_mask: Any, **_: Any
) -> tuple[Tensor, None]:
    source, heads = sys.modules[type(module).__module__], module.num_heads
    out, _weights = attend(
        module,
        *module.query_key_value(x).unflatten(2, (heads, 3, -1)).transpose(1, 2).unbind(3),
        attention_mask,
        scaling=module.inv_norm_factor,
        dropout=module.attention_dropout.p if module.training else 0,
        alibi_slopes=source.build_alibi_tensor(torch.ones(1, 2), heads, torch.float32)[:, 0, 1],
    )
    if module.pretraining_tp > 1 and module.slow_but_exact:  # which leaves out the bias
        out = F.linear(out.flatten(2), module.dense.weight)
    else:
        out = module.dense(out.flatten(2))
    return residual + F.dropout(out, module.hidden_dropout, module.training), None


def _mpt(
    attend: Any, module: Any, x: Tensor, *, position_bias: Tensor, attention_mask: Any, **_: Any
) -> tuple[Tensor, None]:
    if isinstance(attention_mask, Described):
        edges = F.pad(attention_mask.valid.int(), (1, 1)).diff().abs().sum(1)
        if (edges > 2).any():
            raise UnsupportedError(
                "MPT counts padding between tokens as distance, and seqsync does not; "
                "remove gaps from attention_mask"
            )
    qkv = module.Wqkv(x)
    if module.clip_qkv:
        qkv = qkv.clamp(-module.clip_qkv, module.clip_qkv)
    out, _weights = attend(
        module,
        *qkv.unflatten(2, (3, module.n_heads, -1)).permute(2, 0, 3, 1, 4),
        attention_mask,
        scaling=module.softmax_scale,
        dropout=module.attn_dropout_p if module.training else 0,
        alibi_slopes=position_bias[:, 0, -2:].diff()[:, 0].expand(module.n_heads),
    )
    return module.out_proj(out.flatten(2)), None


_FORWARDS = {
    "transformers.models.bloom.modeling_bloom.BloomAttention": _bloom,
    "transformers.models.mpt.modeling_mpt.MptAttention": _mpt,
}


def forward_of(module: nn.Module) -> Any:
    """The replacement for the forward of `module`, or None."""
    return _FORWARDS.get(f"{type(module).__module__}.{type(module).__name__}")
