"""Operators on sharded tensors after the end of their call, where one rank may be alone."""

from __future__ import annotations

import contextlib
import numbers
import zlib
from collections.abc import Iterator
from typing import Any

from torch import Tensor

from seqsync.errors import warn
from seqsync.torch._sharded import foreign
from seqsync.torch._sharded.call import MIN_TOKENS, running, source_line
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.tensor import Sharded, filled, form, is_split


@contextlib.contextmanager
def comparing(op: Op, operands: list[Tensor]) -> Iterator[int]:
    """The ranks compare a digest of the operator before they communicate for it."""
    scalars = _numbers((*op.args, *op.kwargs.values()))
    digest = zlib.crc32(repr((op.name, scalars, [tuple(x.shape) for x in operands])).encode())
    for x in operands:
        if is_split(x):
            digest = zlib.crc32(repr(x.digest).encode(), digest)
        elif not foreign.is_parameter(op.call, x) and getattr(x, "compute", None) is None:
            digest = foreign.digest(digest, form(x))
    previous, running.digest = running.digest, digest
    try:
        yield digest
    finally:
        running.digest = previous


def _numbers(value: Any) -> Any:
    """An argument without what may differ between ranks, such as tensors and devices."""
    if isinstance(value, slice):
        value = value.start, value.stop, value.step
    if isinstance(value, tuple | list | range):
        return [_numbers(each) for each in value]
    return value if isinstance(value, numbers.Number) else None


def has_few_values(x: Sharded) -> bool:
    """Whether the split `x` has few rows, or few values for each token."""
    by_samples = x.axes == (0,) and len(x) <= x.call.samples
    tokens = x.shape[:2].numel() if by_samples else x.owner.total
    return bool(x.shape[:-1].numel() <= MIN_TOKENS or x.numel() <= MIN_TOKENS * tokens)


def small_whole(y: Tensor, digest: int, operands: list[Sharded]) -> Tensor:
    """Gathers a result with few rows or few columns, so that one rank can read it alone."""
    if not is_split(y) or any(y is x for x in operands):
        return y
    y.digest = digest
    if y.steps or not has_few_values(y):
        return y
    whole: Tensor = form(y)
    return whole


def with_padding(x: Sharded) -> Tensor:
    """The skipped padding of an output is zeros. A hook expects the values of one process."""
    if x.owner.has_gaps and not (x.is_output or x.call.has_missed_padding):
        x.call.has_missed_padding = True
        warn(
            f"{x.call.operator} at {source_line()} reads a tensor from a hook, whose padded "
            "positions were skipped and are zeros; later calls compute them"
        )
    result: Tensor = filled(x)
    return result
