"""Attention over keys that stay on their ranks.

Each rank attends to its own keys. For each query and head, its partial result is one row:

    [sum(exp(score - peak) * value)..., sum(exp(score - peak)), peak]

The ranks exchange these rows and merge them by log-sum-exp, in rank order. So the traffic does not
depend on the number of keys. Operands are [samples, heads, tokens, head_dim].
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

from seqsync.torch._sharded.attention.planning import HEADS, TOKENS, operand_dtype
from seqsync.torch._sharded.tensor import SplitTensor, from_local, full_tensor, is_split
from seqsync.torch._transport.memory import upload

# Returns the mask of some queries and this rank's keys: boolean, additive, or None for no mask.
LocalMask = Callable[[slice], Tensor | None]

_BLOCK_SCORES = 1 << 22  # that are computed at a time
_BLOCK_QUERIES_MIN = 16  # fewer would spend their time on reading the keys


def local_columns(k: SplitTensor) -> Tensor:
    """Returns the columns of a mask that belong to this rank's keys."""
    return upload(k.placement.local_indices, k.device)


def attend(
    q: Tensor,
    k: SplitTensor,
    v: SplitTensor,
    mask: LocalMask,
    scale: float | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Returns [samples, tokens, heads, head_dim], which is split if `q` is. Collective."""
    call = k.call
    call.operator = "attention to the KV cache"
    group = call.group
    dtype = operand_dtype(q)
    if scale is None:
        scale = q.shape[-1] ** -0.5

    with torch.autocast(q.device.type, enabled=False):
        rows = _partial_results(full_tensor(q), k.local, v.local, mask, scale, softcap)
        if not is_split(q):
            by_rank = group.gather(rows[None], [1] * group.size)
            return _merge(by_rank, sinks).to(dtype)
        pairs = math.prod(q.shape[:-1]) * k.shape[TOKENS]
        call.flops["split"] += 2 * pairs * (q.shape[-1] + v.shape[-1])
        placement = call.blocks(len(rows))
        received = group.exchange(rows, placement.layout.counts, [placement.count] * group.size)
        by_rank = received.unflatten(0, (group.size, placement.count))
        call.bytes_moved += by_rank[1:].nbytes
        call.count_exchange()
        return from_local(call, _merge(by_rank, sinks).to(dtype), (1,), placement)


def _partial_results(
    q: Tensor, k: Tensor, v: Tensor, mask: LocalMask, scale: float, softcap: float | None
) -> Tensor:
    """Returns this rank's rows as [tokens, samples, heads, head_dim + 2]."""
    samples, heads, tokens, _ = q.shape
    keys = k.shape[TOKENS]
    wide = torch.promote_types(q.dtype, torch.float32)
    lowest = torch.finfo(wide).min  # the peak of a query without keys
    rows = q.new_zeros(tokens, samples, heads, v.shape[-1] + 2, dtype=wide)
    if keys == 0:
        rows[..., -1] = lowest
        return rows

    k = k.to(wide)
    v = v.to(wide)
    block = max(_BLOCK_SCORES // (samples * heads * keys), _BLOCK_QUERIES_MIN)
    for first in range(0, tokens, block):
        queries = slice(first, min(first + block, tokens))
        block_mask = mask(queries)
        seen = _seen_keys(block_mask) if tokens > block else slice(None)
        scores = _grouped_product(q[:, :, queries].to(wide) * scale, k[:, :, seen].mT)
        if softcap:
            scores.div_(softcap).tanh_().mul_(softcap)
        if block_mask is not None:
            _apply_mask(scores, block_mask[..., seen])
        peak = scores.amax(-1, keepdim=True).clamp_min_(lowest)
        weights = scores.sub_(peak).exp_()
        columns = [_grouped_product(weights, v[:, :, seen]), weights.sum(-1, keepdim=True), peak]
        rows[queries] = torch.cat(columns, -1).movedim(TOKENS, 0)
    return rows


def _seen_keys(mask: Tensor | None) -> slice:
    """Returns a range of at least one key, outside which `mask` hides all keys."""
    if mask is None or mask.dtype != torch.bool or not mask.is_cpu:  # a GPU would have to wait
        return slice(None)
    is_seen = mask.flatten(0, -2).view(torch.uint8).amax(0)
    indices = is_seen.nonzero()
    if len(indices) == 0:
        return slice(1)
    return slice(int(indices[0]), int(indices[-1]) + 1)


def _grouped_product(x: Tensor, y: Tensor) -> Tensor:
    """Returns `x @ y`, where several heads of `x` share one of `y`, without repeating `y`."""
    samples, heads, tokens, width = x.shape
    grouped = x.reshape(samples, y.shape[HEADS], -1, width)
    return (grouped @ y).view(samples, heads, tokens, -1)


def _apply_mask(scores: Tensor, mask: Tensor) -> None:
    if mask.dtype == torch.bool:
        scores.masked_fill_(~mask, -math.inf)
    else:
        scores.add_(mask)


def _merge(by_rank: Tensor, sinks: Tensor | None) -> Tensor:
    """Returns the output for the rows of all ranks, with the samples first."""
    peaks = by_rank[..., -1:]
    peak = peaks.amax(0)
    sums = (by_rank[..., :-1] * (peaks - peak).exp()).sum(0)
    total_weight = sums[..., -1:]
    if sinks is not None:
        total_weight = total_weight + (full_tensor(sinks).view(-1, 1) - peak).exp()
    # The key at the peak weighs 1. So the bound affects only a query without keys, which gives 0.
    output = sums[..., :-1] / total_weight.clamp_min(1)
    return output.transpose(0, 1).contiguous()
