"""Runs a fused loss on a few rows of deferred logits at a time, so that they never exist at once.

Such a loss takes logits and tensors with one value for each row, and returns tensors of that kind.
Inside a call, `_in_chunks` runs it. After a turn, `_split/outputs/logits/reductions.py` does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.kernels.gradients import with_dense_gradients
from seqsync.torch._sharded.kernels.pattern import KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import run_split
from seqsync.torch._sharded.logits import head
from seqsync.torch._sharded.operators import BY_TARGET, Op, tensors_in
from seqsync.torch._sharded.tensor import Uncomputed, is_split

_DIFFERENTIABLE: dict[str, int] = {}  # for each loss, how many of its first results are so


class UncomputedLogits(Uncomputed):
    """Stands for logits after a turn, on which such a loss can run."""

    def apply_in_blocks(self, function: type, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Runs an autograd function without computing all values, or returns `NotImplemented`."""
        raise NotImplementedError


class RowLoss(NamedTuple):
    """Describes one call of such a loss."""

    logits: Tensor
    columns: list[Tensor]  # such as the labels
    on_rows: Callable[..., Sequence[Tensor]]  # runs the kernel on some rows of all these
    differentiable: int

    def results(self, values: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Returns copies of `values`, with a gradient where the kernel's results have one."""
        count = self.differentiable
        return tuple(x.clone() for x in (*values[:count], *(y.detach() for y in values[count:])))


def entry(name: str, pattern: str, differentiable: int) -> None:
    """Adds such a loss to the table of kernels."""
    table.entry(name, pattern, _in_chunks)
    _DIFFERENTIABLE[name] = differentiable


def find(function: type, args: Sequence[Any], kwargs: dict[str, Any]) -> RowLoss | None:
    """Describes a call of an autograd function, if it is such a loss with known options."""
    name = table.name_of(function)
    if name not in _DIFFERENTIABLE or function in BY_TARGET or not table.rule_of(function):
        return None
    op = Op(name, function, args, kwargs, cast(SplitCall, None))  # a pattern needs no call
    pattern = table.ENTRIES[name][0].pattern
    try:
        return _row_loss(KernelCall(op, function, table.signature_of(function), pattern))
    except Mismatch:
        return None


def _row_loss(kernel: KernelCall) -> RowLoss | None:
    names = list(kernel.operands)
    logits, *columns = (operand.tensor for operand in kernel.operands.values())
    if kernel.op.kwargs or not logits.numel():
        return None
    if any(x.shape != logits.shape[:-1] or x.requires_grad for x in columns):
        return None
    # The backward pass keeps `on_rows`, so it must not refer to the operands.
    given = table.signature_of(kernel.function).names(len(kernel.op.args))
    options = {name: None if name in names else kernel.arguments[name] for name in given}
    if tensors_in(options.values(), []):
        return None
    apply = compat.raw_apply(kernel.function)

    def on_rows(rows: Tensor, *others: Tensor) -> Any:
        if options.get("inplace_backward"):  # an earlier step may have saved these rows
            rows = rows.clone()
        tensors = rows.contiguous(), *(x.clone() for x in others)  # kernels need aligned memory
        arguments = options | dict(zip(names, tensors, strict=True))
        return with_dense_gradients(apply(*arguments.values()))

    return RowLoss(logits, columns, on_rows, _DIFFERENTIABLE[table.name_of(kernel.function)])


def _in_chunks(kernel: KernelCall) -> object:
    """Runs the loss on chunks of deferred logits, and on the shard of any others."""
    x = kernel.first.tensor
    if not (is_split(x) and head.has_chunks(x) and min(x.placement.layout.counts)):
        return run_split(kernel)
    loss = _row_loss(kernel)
    if loss is None:
        return run_split(kernel)
    on_rows = loss.on_rows
    stacked = head.reduce(x, lambda *rows: torch.stack(list(on_rows(*rows)), -1), *loss.columns)
    return loss.results(stacked.unbind(-1))
