"""Gives a turn's copy of an argument the gaps that the script's tensor has in memory.

    y = model(batch[:, :-1])    # `y` may be a view of that argument, and then of `batch`

Strides decide whether an operator returns a view or a copy. With the script's strides, each view
of the turn's copy stands for the same view of the script's tensor.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from seqsync.torch._sharded.tensor import Sharded, is_split
from seqsync.torch._split.sending.packing import Packed, is_dense
from seqsync.torch._split.waiting import holding

# By the position of each argument with gaps, its strides, or None if they cost too much memory
Gaps = dict[int, tuple[int, ...] | None]

_FREE_BYTES = 1 << 20  # of gaps, which a copy may always have
_FREE_SHARE = 1 / 8  # of its own size, likewise


def of(tensors: Sequence[Tensor]) -> Gaps:
    """Returns the gaps of the script's arguments. An expanded one has none."""
    gaps: Gaps = {}
    for position, x in enumerate(tensors):
        axes = [
            (size, stride) for size, stride in zip(x.shape, x.stride(), strict=True) if size > 1
        ]
        span = 1 + sum((size - 1) * stride for size, stride in axes)
        unused = (span - x.numel()) * x.itemsize
        if x.numel() and unused > 0:
            is_cheap = unused <= max(_FREE_BYTES, _FREE_SHARE * x.nbytes)
            gaps[position] = x.stride() if is_cheap and not _may_overlap(axes) else None
    return gaps


def _may_overlap(axes: list[tuple[int, int]]) -> bool:
    span = 1
    for size, stride in sorted(axes, key=lambda axis: axis[1]):
        if stride < span:
            return True
        span += (size - 1) * stride
    return False


def restored(arguments: Packed, gaps: Gaps) -> Packed:
    """Returns the dense copies of the owner's `arguments` with their `gaps`."""
    tensors = list(arguments.tensors)
    for position, strides in gaps.items():
        if strides:
            x = tensors[position]
            tensors[position] = x.new_empty_strided(x.shape, strides).copy_(x)
    return arguments._replace(tensors=tensors)


def check_views(results: Sequence[Tensor], arguments: Sequence[Tensor], gaps: Gaps) -> None:
    """Has the call run whole if its owner cannot make a result as a view of an argument."""
    by_storage = {x.untyped_storage(): i for i, x in enumerate(arguments) if _has_memory(x)}
    for y in results:
        y = y.local if type(y) is Sharded and not is_split(y) else y
        position = by_storage.get(y.untyped_storage()) if _has_memory(y) else None
        if position is None:
            continue
        if y.dtype != arguments[position].dtype:
            holding.rules_out_turns("an output", "views an argument as another dtype")
        elif position in gaps and gaps[position] is None:
            holding.rules_out_turns(
                "an output", "views an argument with large gaps, whose contiguous() would do"
            )


def _has_memory(x: Tensor) -> bool:
    return is_dense(x) and x.numel() > 0
