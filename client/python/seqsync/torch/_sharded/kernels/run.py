"""Calls the user's kernel on this rank's part of the operands, and wraps its results."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.kernels.pattern import SUMMED, UNCHANGED, Declined, KernelCall
from seqsync.torch._sharded.kernels.split import (
    KernelSplit,
    choose_split,
    is_needed_whole,
    local_part,
)
from seqsync.torch._sharded.operators import each_item, tensors_in
from seqsync.torch._sharded.rules.labels import Labels, start_split
from seqsync.torch._sharded.rules.random import per_rank_stream
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import SplitTensor, from_local, is_split, redistribute

# Begins the name of a gather for a kernel that is split all the same, as with a short context.
OPERAND_OF = "an operand of "


def run_split(kernel: KernelCall, multiple: int = 1, /, **changes: object) -> Any:
    """The rule of most entries. Each rank gets a `multiple` of indices along the split axis.

    `changes` replace options of the call. A rule with other needs takes these steps itself.
    """
    begin_split(kernel)
    split = choose_split(kernel, "the axes that it keeps apart are too short to split", multiple)
    if SUMMED in kernel.results:  # skipped padding may add something other than zeros
        split = split.with_padding(kernel.op.call)
    return wrap_results(kernel, split, run_local(kernel, split, **changes))


def begin_split(kernel: KernelCall) -> None:
    """Splits the first operand if all are whole. Raises `Declined` if it has to stay whole."""
    if any(is_split(operand.tensor) for operand in kernel.operands.values()):
        return
    name, first = next(iter(kernel.operands.items()))
    axes = [axis for axis, label in enumerate(first.labels) if label is not None]
    x = start_split(kernel.op.call, first.tensor, axes)
    if not is_split(x):
        raise Declined
    kernel.operands[name] = first._replace(tensor=x)


def run_local(kernel: KernelCall, split: KernelSplit, /, **changes: object) -> Any:
    """Returns the kernel's own result for this rank's part."""
    op = kernel.op
    has_dropout = bool(kernel.arguments.get("dropout_p"))
    device = kernel.first.tensor.device
    if has_dropout and device.type == "cpu" and op.call.options.keeps_cpu_stream:
        raise Declined("its dropout must leave the CPU's random stream as the plain run does")
    arguments = dict(changes)
    for name, operand in kernel.operands.items():
        if name not in changes:
            op.call.operator = OPERAND_OF + op.name
            arguments[name] = local_part(op.call, operand, split)
    if op.flops is None:
        op.flops = estimate_flops([operand.tensor for operand in kernel.operands.values()])

    # With one random stream, the parts of all ranks would get the same mask.
    cause = "dropout in a fused kernel"
    with per_rank_stream(op.call, device, cause) if has_dropout else contextlib.nullcontext():
        return kernel.run(**arguments)


def estimate_flops(tensors: Sequence[Tensor]) -> int:
    """Counts each weight matrix as a linear layer on the rows of the first operand."""
    weights = sum(x.numel() for x in tensors if isinstance(x, nn.Parameter) and x.ndim > 1)
    return 2 * tensors[0].shape[:-1].numel() * weights


def wrap_results(kernel: KernelCall, split: KernelSplit, result: object) -> Any:
    """Turns the result of `run_local` into that of one process."""
    if not isinstance(result, tuple | list):
        return _wrap(kernel, split, 0, result)
    indices = iter(range(len(result)))
    return each_item(result, lambda local: _wrap(kernel, split, next(indices), local))


def _wrap(kernel: KernelCall, split: KernelSplit, index: int, local: object) -> object:
    call = kernel.op.call
    labels = kernel.results[index] if index < len(kernel.results) else None
    if labels == UNCHANGED or not tensors_in([local], []):
        return local
    if labels is None or not isinstance(local, Tensor):
        raise _unexpected_result(kernel, index)
    if labels == SUMMED:
        return moves.add_up(call, local)

    placement = split.choice.placement
    axes = tuple(map(labels.index, split.choice.labels))
    sizes = [max(size, 1) for size in placement.sizes]
    if local.ndim != len(labels) or [local.shape[axis] for axis in axes] != sizes:
        raise _unexpected_result(kernel, index)
    if not min(placement.layout.counts):  # some ranks have repeated the work of others
        local = local.narrow(axes[-1], 0, placement.count)
    y = from_local(call, local, axes, placement)
    assert is_split(y)
    y.strides = _whole_strides(y)
    return _back_to_tokens(kernel, y, labels) if index == 0 else y


def _unexpected_result(kernel: KernelCall, index: int) -> UnsupportedError:
    """It is too late to gather, because the kernel may have overwritten its operands."""
    pattern = " ".join(kernel.pattern.text.split())
    return UnsupportedError(
        f"result {index} of {kernel.op.name} does not fit its pattern {pattern!r}; give it another "
        "with seqsync.torch.register_rule, or pass it seqsync.torch.whole(x)"
    )


def _whole_strides(y: SplitTensor) -> geometry.Strides | None:
    """Returns strides that order the axes as the kernel has, or None if that is contiguous."""
    if y.local.is_contiguous() and y.local.numel():
        return None
    # The stride of an axis with one index means nothing, and all ranks must come to one answer.
    sizes = list(y.local.shape)
    sizes[y.axes[-1]] = min(y.placement.layout.counts)
    known = [axis for axis, size in enumerate(sizes) if size > 1]
    strides = y.local.stride()
    by_stride = iter(sorted(known, key=lambda axis: -strides[axis]))
    order = [next(by_stride) if axis in known else axis for axis in range(y.ndim)]
    return None if order == sorted(order) else geometry.dense(y.shape, order)


def _back_to_tokens(kernel: KernelCall, y: SplitTensor, labels: Labels) -> Tensor:
    """Splits `y` as the operand was before the kernel, because the residual stream still is."""
    x, x_labels = kernel.first
    if not is_split(x):
        return y
    before = [x_labels[axis] for axis in x.axes]
    has_moved = any(map(is_needed_whole, before))
    if not has_moved or not all(label is not None and label in labels for label in before):
        return y
    axes = tuple(map(labels.index, before))
    if tuple(y.shape[axis] for axis in axes) != x.placement.shape:
        return y
    return redistribute(y, kernel.op.call, axes, x.placement)
