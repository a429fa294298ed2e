"""The attention modules of BLOOM and MPT, which use ALiBi and not the AttentionInterface.

Each function replaces a module's forward in a split call, or returns None if it cannot.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.torch._compat import uncompiled
from seqsync.torch._sharded.call import is_bypassed, running
from seqsync.torch._sharded.rules.attention import Described, attend


def _bloom(attend: Any, module: Any, x: Tensor, residual: Tensor, **_: Any) -> Any:
    source, heads = sys.modules[type(module).__module__], module.num_heads
    out = attend(
        *module.query_key_value(x).unflatten(2, (heads, 3, -1)).transpose(1, 2).unbind(3),
        scale=module.inv_norm_factor,
        dropout=module.attention_dropout.p if module.training else 0,
        alibi_slopes=source.build_alibi_tensor(torch.ones(1, 2), heads, torch.float32)[:, 0, 1],
    )
    if out is None:
        return None
    if module.pretraining_tp > 1 and module.slow_but_exact:  # which leaves out the bias
        out = F.linear(out.transpose(1, 2).flatten(2), module.dense.weight)
    else:
        out = module.dense(out.transpose(1, 2).flatten(2))
    return residual + F.dropout(out, module.hidden_dropout, module.training), None


def _mpt(attend: Any, module: Any, x: Tensor, *, position_bias: Tensor, **_: Any) -> Any:
    qkv = module.Wqkv(x)
    if module.clip_qkv:
        qkv = qkv.clamp(-module.clip_qkv, module.clip_qkv)
    out = attend(
        *qkv.unflatten(2, (3, module.n_heads, -1)).permute(2, 0, 3, 1, 4),
        scale=module.softmax_scale,
        dropout=module.attn_dropout_p if module.training else 0,
        alibi_slopes=position_bias[:, 0, -2:].diff()[:, 0].expand(module.n_heads),
    )
    return None if out is None else (module.out_proj(out.transpose(1, 2).flatten(2)), None)


_FORWARDS = {
    "transformers.models.bloom.modeling_bloom.BloomAttention": _bloom,
    "transformers.models.mpt.modeling_mpt.MptAttention": _mpt,
}


def forward_of(module: nn.Module) -> Any:
    """The replacement for the forward of `module`, or None."""
    return _FORWARDS.get(f"{type(module).__module__}.{type(module).__name__}")


def prepare(module: nn.Module) -> None:
    if forward_of(module) and "forward" not in vars(module):
        module.forward = functools.partial(forward, module, module.forward)


@uncompiled
def forward(module: nn.Module, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    call, note = running.call, getattr(kwargs.get("attention_mask"), "note", None)
    shared = getattr(running.scope, "shared", None)
    if call and shared and not shared.needs_weights and isinstance(note, Described):
        keys = None if is_bypassed() else note.keys()
        # The models count padding between tokens as distance in their own ways.
        if keys and call.memo(("one range", keys), lambda: _is_one_range(keys.valid)):
            planned = functools.partial(attend, call, keys=keys)
            if result := forward_of(module)(planned, module, *args, **kwargs):
                return result
    return original(*args, **kwargs)


def _is_one_range(valid: Tensor) -> bool:
    return bool((F.pad(valid.int(), (1, 1)).diff().abs().sum(1) <= 2).all())
