"""The attention modules of BLOOM and MPT, which use ALiBi and not the AttentionInterface.

Each function replaces a module's forward in a split call, or returns None if it cannot.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.torch._compat import CALL_METHOD, hooks_of, uncompiled, unrecorded
from seqsync.torch._models.transformers import script_code, sources
from seqsync.torch._models.wrap import follow_class, patched
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.masks import MaskInfo
from seqsync.torch._sharded.rules.attention import attend
from seqsync.torch._sharded.tensor import full_tensor


def _bloom(attend: Any, module: Any, qkv: Tensor, residual: Tensor, **_: Any) -> Any:
    source, heads = sys.modules[type(module).__module__], module.num_heads
    out = attend(
        *qkv.unflatten(2, (heads, 3, -1)).transpose(1, 2).unbind(3),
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


def _mpt(attend: Any, module: Any, qkv: Tensor, *, position_bias: Tensor, **_: Any) -> Any:
    if module.clip_qkv:
        qkv = qkv.clamp(-module.clip_qkv, module.clip_qkv)
    out = attend(
        *qkv.unflatten(2, (3, module.n_heads, -1)).permute(2, 0, 3, 1, 4),
        scale=module.softmax_scale,
        dropout=module.attn_dropout_p if module.training else 0,
        alibi_slopes=position_bias[:, 0, -2:].diff()[:, 0].expand(module.n_heads),
    )
    return None if out is None else (module.out_proj(out.transpose(1, 2).flatten(2)), None)


@unrecorded
def _fits_bloom(call: SplitCall, module: Any, valid: Tensor, options: dict[str, Any]) -> bool:
    build = sys.modules[type(module).__module__].build_alibi_tensor
    dropout = module.attention_dropout
    if type(dropout) is not nn.Dropout or options.get("head_mask") is not None:
        return False
    if script_code.in_forward(module, dropout) or script_code.in_functions(build):
        return False
    if call.has_hooks:  # one on the dropout, on any rank, sees the attention weights
        counts = call.memo(
            ("hooks", id(dropout)), lambda: call.group.numbers(len(hooks_of(dropout)))
        )
        if any(count for (count,) in counts):
            return False
    bias = full_tensor(options.get("alibi"))
    if bias is None or bias.requires_grad:
        return False
    return torch.equal(bias, build(valid.to(bias.device).long(), module.num_heads, bias.dtype))


@unrecorded
def _fits_mpt(call: SplitCall, module: Any, valid: Tensor, options: dict[str, Any]) -> bool:
    bias = full_tensor(options.get("position_bias"))
    if bias is None or bias.requires_grad or bias.shape[1] != 1 or script_code.in_forward(module):
        return False
    distances = torch.arange(1 - bias.shape[2], 1, device=bias.device)
    return torch.equal(bias, bias[..., -2:].diff() * distances)


class _Replacement(NamedTuple):
    model: str
    projection: str  # the child that computes queries, keys and values
    fits: Callable[..., bool]  # whether the module's code and its bias are the library's
    forward: Callable[..., Any]  # from the result of the projection on


_BLOOM = _Replacement("bloom", "query_key_value", _fits_bloom, _bloom)
_MPT = _Replacement("mpt", "Wqkv", _fits_mpt, _mpt)
_REPLACEMENTS = {
    "transformers.models.bloom.modeling_bloom.BloomAttention": _BLOOM,
    "transformers.models.mpt.modeling_mpt.MptAttention": _MPT,
}


def forward_of(module: nn.Module) -> _Replacement | None:
    """The replacement for the forward of `module`, or None."""
    return _REPLACEMENTS.get(f"{type(module).__module__}.{type(module).__name__}")


def prepare(module: nn.Module) -> None:
    if forward_of(module) and "forward" not in vars(module):
        follow_class(module)
        module.forward = functools.partial(forward, module, module.forward)


@uncompiled
def forward(module: nn.Module, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    call, mask_info = running.call, getattr(kwargs.get("attention_mask"), "mask_info", None)
    shared = getattr(running.scope, "shared", None)
    if not (call and shared and args and isinstance(mask_info, MaskInfo)) or shared.needs_weights:
        return original(*args, **kwargs)
    keys = None if is_bypassed() else mask_info.keys()
    # The models count padding between tokens as distance in their own ways.
    if not (keys and call.memo(("one range", keys), lambda: _is_one_range(keys.valid))):
        return original(*args, **kwargs)
    kind = type(module)
    replacement = forward_of(module)
    if not (
        replacement
        and sources.is_copy(kind.forward, replacement.model, f"{kind.__name__}.forward")
        and replacement.fits(call, module, keys.valid, kwargs)
    ):
        return original(*args, **kwargs)
    hidden, *others = args
    projection = getattr(module, replacement.projection)
    qkv = projection(hidden)
    planned = functools.partial(attend, call, keys=keys)
    if result := replacement.forward(planned, module, qkv, *others, **kwargs):
        return result
    with patched(projection, CALL_METHOD, lambda _: qkv):  # it and its hooks must not run twice
        return original(*args, **kwargs)


def _is_one_range(valid: Tensor) -> bool:
    return bool((F.pad(valid.int(), (1, 1)).diff().abs().sum(1) <= 2).all())
