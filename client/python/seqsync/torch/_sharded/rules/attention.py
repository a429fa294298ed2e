"""Attention: through the daemon's plan if its mask is known, and else by heads or queries."""

from __future__ import annotations

import contextlib
import types
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._sharded import masks, moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import NOBODY, Split
from seqsync.torch._sharded.rules.labels import choose, run_parts, start_split
from seqsync.torch._sharded.rules.planned_attention import (
    TOKEN_AXES,
    attend,
    can_plan,
    keys_of,
    plan,
)
from seqsync.torch._sharded.rules.random import own_stream
from seqsync.torch._sharded.tensor import (
    Sharded,
    filled,
    from_local,
    full_tensor,
    is_split,
    to_local,
)
from seqsync.torch._transport.memory import upload

__all__ = ["attend", "can_plan", "keys_of", "plan"]

_NAMES = "query key value attn_mask dropout_p is_causal".split()


@rule("scaled_dot_product_attention", "own")
def attention(op: Op) -> Any:
    call, options = op.call, dict(zip(_NAMES, op.args, strict=False)) | op.kwargs
    q, k, v, mask = (options.pop(name, None) for name in _NAMES[:4])
    if not 3 <= q.ndim == k.ndim == v.ndim or type(mask) not in (Tensor, Sharded, type(None)):
        return NotImplemented
    causal, dropout = bool(options.get("is_causal")), options.get("dropout_p") or 0
    q = q if is_split(k) else start_split(call, q, range(q.ndim - 1))
    known = options.keys() <= {"is_causal", "dropout_p", "scale", "enable_gqa"}
    if known and can_plan(q, k, v) and (options.get("enable_gqa") or k.shape[1] in (1, q.shape[1])):
        if any(is_split(x) and (2 in x.axes or x.placement.planned) for x in (q, k, v)):
            keys = keys_of(call, mask, q.shape[2], causal)
            out = attend(call, q, k, v, keys, scale=options.get("scale"), dropout=dropout)
            if out is not None:
                return out
    op.flops = 2 * q.shape[:-1].numel() * k.shape[-2] * (q.shape[-1] + v.shape[-1])
    k, v = (_without_hidden_gaps(call, x, mask) for x in (k, v))
    if not (causal or dropout) and (out := _by_sample(op, q, k, v, mask, options)) is not None:
        return out
    leading = [*range(-q.ndim, -3), "heads" if q.shape[-3] == k.shape[-3] else None]
    rows = [*leading, "queries", None]
    tensors, labels = [q, k, v], [rows, [*leading, None, None], [*leading, None, None]]
    if mask is not None:
        if causal or not 2 <= mask.ndim <= q.ndim:
            return NotImplemented
        tensors, labels = [*tensors, mask], [*labels, rows[q.ndim - mask.ndim :]]
    if (choice := choose(call, tensors, labels, rows, heavy=True)) is None:
        return NotImplemented

    def run(*parts: Tensor) -> Any:
        own = dict(options)
        if causal and "queries" in choice[0]:
            positions = upload(choice[1].coordinates[1], q.device)[:, None]
            own.update(
                is_causal=False, attn_mask=positions >= torch.arange(k.shape[-2], device=q.device)
            )
        if not parts[0].numel():
            return _empty_result(*parts)
        return op.func(*parts, **own)

    with own_stream(call, q.device) if dropout else contextlib.nullcontext():
        return run_parts(call, run, tensors, labels, [rows], choice)


def _empty_result(q: Tensor, *others: Tensor) -> Tensor:
    """For a rank without queries, which fused kernels refuse. It stays in the graph."""
    zero, kind = sum(x.sum() * 0 for x in others if x.is_floating_point()), q.device.type
    casts = q.dtype != torch.float64 and torch.is_autocast_enabled(kind)
    result = q[..., :1].expand(*q.shape[:-1], others[1].shape[-1]) + zero
    return result.to(torch.get_autocast_dtype(kind) if casts else q.dtype)


def _by_sample(op: Op, q: Tensor, k: Tensor, v: Tensor, mask: Any, options: Any) -> Tensor | None:
    """Cross-attention to a short context, where the plan has placed each sample's queries."""
    if not (is_split(q) and q.ndim == 4 and q.axes == TOKEN_AXES and q.placement.planned):
        return None
    if q.placement.skips_padding or not len(q) == len(k) == len(v) or k.shape[2] >= q.shape[2]:
        return None
    if mask is not None and (mask.ndim != 4 or mask.shape[2] != 1 or len(mask) not in (1, len(q))):
        return None
    held = to_local(q, q.axes, q.placement)
    whole = [to_local(x).expand(len(q), -1, -1, -1) for x in (k, v, mask) if x is not None]
    counts = q.placement.coordinates[0].bincount(minlength=len(q)).tolist()
    parts = [
        op.func(part, *(x[i : i + 1] for x in whole), **options)
        for i, part in enumerate(held.split(counts, 2))
        if counts[i]
    ]
    parts = parts or [_empty_result(held, *whole)]
    return from_local(op.call, torch.cat(parts, 2), q.axes, q.placement)


def _without_hidden_gaps(call: SplitCall, x: Tensor, mask: Tensor | None) -> Tensor:
    """Keys that were skipped may be zeros if `mask` hides them, as in cross-attention."""
    if not (
        is_split(x) and x.placement.skips_padding and x.ndim == 4 and {*x.axes} <= {*TOKEN_AXES}
    ):
        return x
    if mask is None or mask.ndim != 4 or is_split(mask):
        return x
    whole = full_tensor(mask)
    sees = whole
    if whole.is_floating_point():
        sees = ~masks.excludes(whole)
        sees |= whole.isfinite() & ~sees.any(3, keepdim=True)  # such a row weighs its keys alike
    seen = sees.any(2).any(1).cpu()
    if (
        seen & (moves.widen(call, Split(x.axes, x.placement), TOKEN_AXES, x.shape).ranks == NOBODY)
    ).any():
        return x
    result: Tensor = filled(x)
    return result


@rule("multi_head_attention_forward", "own")
def multi_head_attention(op: Op) -> Any:
    """Runs the body of PyTorch's function, whose operators have rules."""
    source = F.multi_head_attention_forward
    scope = {**source.__globals__, "has_torch_function": lambda _: False}
    body = types.FunctionType(source.__code__, scope, op.name, source.__defaults__)
    return body(*op.args, **op.kwargs)
