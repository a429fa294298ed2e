"""The calls of `_plan/segments.py` where no variable-length kernel serves, block by block.

Tensors are as in `fused.py`.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from seqsync.torch._kernels import tiled
from seqsync.torch._kernels.options import Options, Partial
from seqsync.torch._plan.segments import FAR, VarlenCall

_SCORES_MAX = 1 << 25  # of a block of products, over all heads

_Band = tuple[int, int]  # query i sees key j if low <= j - i <= high


def _segments(call: VarlenCall) -> Iterator[tuple[range, range, _Band]]:
    ends = (itertools.pairwise(x.tolist()) for x in (call.q_starts, call.k_starts))
    for (q0, q1), (k0, k1) in zip(*ends, strict=True):
        high = k1 - q1 if call.causal else 2 * FAR
        low = -2 * FAR if call.window is None else high - call.window + 1
        yield range(q0, q1), range(k0, k1), (low, high)


def _by_blocks(
    blocks: list[tiled.Block],
    operands: tuple[Tensor, Tensor, Tensor],
    kernel: Callable[[tiled.Block, Tensor, Tensor], tiled.Fused | tiled.Dense],
) -> Partial:
    """Merges the results of `blocks`. `kernel` gets a block and its rows of q and k."""
    q, k, v = operands
    out, lse = tiled.nothing_seen(q, v.shape[2])
    for block in blocks:
        rows = block.queries
        part = kernel(block, q[rows], k[block.keys]).forward(v[block.keys])
        tiled.merge(out[rows], lse[rows], *part)

    def backward(rows: list[Tensor], k: Tensor, v: Tensor) -> Sequence[Tensor]:
        q, out, lse, grad = rows
        totals = [torch.zeros_like(x, dtype=torch.float32) for x in (q, k, v)]
        for block in blocks:
            at = block.queries
            keys = block.keys
            parts = kernel(block, q[at], k[keys]).backward(v[keys], out[at], lse[at], grad[at])
            for total, index, part in zip(totals, (at, keys, keys), parts, strict=True):
                total[index] += part
        return totals

    return Partial(out, lse, backward)


def dense_kernels(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    """PyTorch's fused kernels for one sequence, as CPUs and ROCm have them."""
    blocks = [
        block
        for queries, keys, band in _segments(call)
        for block in tiled.blocks(queries.start, queries.stop, keys.start, keys.stop, *band)
    ]
    return _by_blocks(blocks, (q, k, v), functools.partial(tiled.Fused, scale=options.scale))


def products(call: VarlenCall, q: Tensor, k: Tensor, v: Tensor, options: Options) -> Partial:
    """Matrix products in float32, which serve soft-capping and dropout on any device."""
    side = max(math.isqrt(_SCORES_MAX // q.shape[1]), 1)
    blocks = [
        block
        for queries, keys, band in _segments(call)
        for block in tiled.squares(queries, keys, band, side)
    ]
    if options.dropout:  # the rows of each call count from 0, so each needs its own seed
        options = dataclasses.replace(options, seed=int(torch.randint(1 << 62, (), device="cpu")))

    def scores(block: tiled.Block, q: Tensor, k: Tensor) -> tiled.Dense:
        return tiled.Dense(block, (block.queries.start, block.keys.start), q, k, options)

    return _by_blocks(blocks, (q, k, v), scores)
