"""Leads the call of an attention kernel to planned attention."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._core.attention.kept_kernels import keeping
from seqsync.torch._sharded.attention.masks import Keys, keys_in_documents
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.rules.planned_attention import attend
from seqsync.torch._sharded.tensor import is_split, redistribute


class Window(NamedTuple):
    """How many keys a query sees before and after itself. None stands for all."""

    left: int | None = None
    right: int | None = None


FULL = Window()
CAUSAL = Window(right=0)


def is_preferred(call: SplitCall, heads: int) -> bool:
    """Whether a split by heads would leave ranks idle, or cross the network. Collective.

    Planned attention can also keep its result whatever the library's version.
    """
    if not running.call:
        return False
    if call.runtime.keeps_attention:
        return True
    nodes = call.runtime.jobs.current.hardware(call.group).nodes
    return heads < call.group.size or len(set(nodes)) > 1


def is_staged(call: SplitCall, q: Tensor) -> bool:
    """Whether a GPU has the daemon's transport, where no fused kernel has dropout or a cap."""
    return q.is_cuda and not call.group.transport.serves(q.device)


def keep_local_result(op: Op, has_dropout: bool) -> None:
    """Lets a checkpoint keep the result of a kernel that runs on shards, without a plan."""
    if op.call.runtime.keeps_attention:
        op.func = keeping(op.func, has_dropout)


def self_attention(
    call: SplitCall,
    operands: Sequence[Tensor],
    window: Window,
    bounds: Sequence[int] | None,
    **options: Any,
) -> Tensor | None:
    """Returns attention on [samples, tokens, heads, head_dim], or None if no plan applies.

    `bounds` are the cumulative lengths of packed documents. `options` are those of `attend`.
    """
    q, k, v = operands
    tokens = q.shape[1]
    bounds = tuple(bounds or (0, tokens))
    if not is_split(q) or k.shape[1] != tokens or (bounds[0], bounds[-1]) != (0, tokens):
        return None
    if not q.dtype == k.dtype == v.dtype:
        return None
    keys = call.memo(("documents", bounds, window), lambda: _keys(bounds, window))

    # Removing the padding of a batch leaves the ranks with unequal numbers of tokens.
    is_uneven = q.axes == (1,) and not q.placement.balanced and not q.placement.skips_padding
    queries = redistribute(q, call, q.axes, call.blocks(tokens)) if is_uneven else q
    by_head = [x.transpose(1, 2) for x in (queries, k, v)]
    with torch.autocast(q.device.type, enabled=False):  # which the kernels ignore
        out = attend(call, by_head[0], by_head[1], by_head[2], keys, **options)
    return None if out is None else out.transpose(1, 2).contiguous()


def _keys(bounds: Sequence[int], window: Window) -> Keys:
    tokens = bounds[-1]
    token = torch.arange(tokens, device="cpu")[None]
    is_start = torch.isin(token, torch.tensor(bounds, device="cpu"))
    left, right = (tokens if side is None else side for side in window)
    return keys_in_documents(is_start, torch.ones_like(is_start), left, right)
