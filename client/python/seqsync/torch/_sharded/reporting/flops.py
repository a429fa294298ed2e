"""Says why FLOPs of a split call ran whole, and how evenly the ranks shared the others."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import numpy as np

from seqsync.torch import pickles
from seqsync.torch._sharded.call import MIN_TOKENS, SplitCall
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.tensor import Sharded, is_split

_UNEVEN = 1.5  # times the mean of the ranks; a rank with more is reported


@pickles.named("Imbalance")
class Imbalance(NamedTuple):
    share: float  # of the split FLOPs, on the rank with the most
    ranks: int
    rows: int  # of the split axes on which that rank had the most FLOPs
    own_rows: int  # of those, on that rank


def why_whole(op: Op) -> str:
    """Returns why an operator with FLOPs has run on whole tensors."""
    operands = [x for x in op.operands() if type(x) is Sharded]
    if not operands or any(map(is_split, operands)):
        return "no rule splits it for these operands, so they were gathered"
    shape = tuple(operands[0].shape)
    least = max(MIN_TOKENS, op.call.group.size)
    if max(_token_axes(op, shape), default=0) < least:
        return f"its input of shape {shape} has no axis of at least {least} tokens to split"
    if op.name == "linear":
        return f"its input of shape {shape} stays whole, as a short context or inside a hook"
    return f"its input of shape {shape} was whole, and this operator does not begin a split"


def _token_axes(op: Op, shape: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the lengths of the axes other than that of the channels."""
    return shape[:1] + shape[2:] if op.name.startswith("conv") else shape[:-1]


def imbalance(call: SplitCall) -> Imbalance | None:
    """Returns None if the ranks had about equal shares. All ranks give the same answer."""
    by_counts: Counter[tuple[int, ...]] = Counter()
    for placement, flops in call.flops_by_placement.items():
        if any(placement.layout.counts):
            by_counts[tuple(placement.layout.counts)] += flops
    if not by_counts:
        return None
    counts = np.array(list(by_counts))  # [placements, ranks]
    totals = np.array(list(by_counts.values()), float)
    by_rank = totals[:, None] * counts / counts.sum(1, keepdims=True)
    busiest = by_rank.sum(0).argmax()
    share = float(by_rank[:, busiest].sum() / totals.sum())
    ranks = counts.shape[1]
    if share * ranks <= _UNEVEN:
        return None
    main = counts[by_rank[:, busiest].argmax()]
    return Imbalance(share, ranks, int(main.sum()), int(main[busiest]))
