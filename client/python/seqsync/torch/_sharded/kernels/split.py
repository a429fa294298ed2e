"""Chooses the axis along which a kernel is split, and gives each rank its part of the operands.

A norm stays on the tokens that each rank has. Attention and scans need all tokens, so the ranks
trade tokens for heads with an all-to-all, as in Ulysses. On 4 ranks:

    query heads  K/V heads  each rank gets
    16           8          4 and 2
    16           2          4 and 1; each K/V head goes to two ranks
    2            2          1 and 1; ranks 2 and 3 repeat the work of 0 and 1, and drop the result

The last case exists because kernels refuse empty tensors.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._plan.runs import Runs
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.kernels.pattern import SUMMED, UNCHANGED, Declined, KernelCall, Operand
from seqsync.torch._sharded.placement import NOBODY, Placement
from seqsync.torch._sharded.rules.labels import Choice, Labels, choose, local_operand
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import full_tensor, is_split, to_local

_HEADS = "h"


class KernelSplit(NamedTuple):
    """Which rank computes what."""

    choice: Choice  # for the results
    groups: int = 0  # if the ranks get equal groups of indices, their number

    def with_padding(self, call: SplitCall) -> KernelSplit:
        """Returns this split with the skipped padding dealt to the ranks."""
        labels, placement = self.choice
        return self._replace(choice=Choice(labels, moves.with_padding(call, placement)))


def choose_split(kernel: KernelCall, otherwise: str = "", multiple: int = 1) -> KernelSplit:
    """Returns the best split in which each rank gets a `multiple` of indices.

    If there is none, it raises `Declined` with the reason `otherwise`.
    """
    lengths = _lengths(kernel)
    present = _present_choice(kernel, lengths)
    if present and all(n and n % multiple == 0 for n in present.placement.layout.counts):
        return KernelSplit(present)

    call = kernel.op.call
    ranks = call.group.size
    groups = {label: _count_groups(each, ranks, multiple) for label, each in lengths.items()}
    may_repeat_work = multiple == 1 and SUMMED not in kernel.results
    fewest = min(2, ranks) if may_repeat_work else ranks
    usable = [label for label in groups if groups[label] >= fewest]
    if not usable:
        raise Declined(otherwise)
    label = min(reversed(usable), key=lambda label: _largest_share(groups[label], ranks))
    placement = _deal(call, groups[label], max(lengths[label]))
    return KernelSplit(Choice((label,), placement), groups[label])


def is_needed_whole(label: Hashable) -> bool:
    return label is None or (isinstance(label, str) and label.isupper())


def _lengths(kernel: KernelCall) -> dict[Hashable, set[int]]:
    """Returns the labels that may be split, each with the lengths above 1 of its axes."""
    results = [labels for labels in kernel.results if labels not in (SUMMED, UNCHANGED)]
    first = kernel.first
    found = {}
    for label, length in zip(first.labels, first.tensor.shape, strict=True):
        if is_needed_whole(label) or not all(label in labels for labels in results):
            continue
        lengths = {_length(operand, label) for operand in kernel.operands.values()} - {1}
        if not lengths or 0 in lengths:
            continue
        is_grouped = label == _HEADS and all(max(lengths) % n == 0 for n in lengths)
        if is_grouped or lengths == {length}:
            found[label] = lengths
    return found


def _length(operand: Operand, label: Hashable) -> int:
    return operand.tensor.shape[operand.labels.index(label)] if label in operand.labels else 1


def _present_choice(kernel: KernelCall, lengths: dict[Hashable, set[int]]) -> Choice | None:
    """Returns the split that an operand has already, if it suits the kernel."""
    tensors = [operand.tensor for operand in kernel.operands.values()]
    labels = [_ungrouped(operand.labels, lengths) for operand in kernel.operands.values()]
    is_heavy = any(map(is_needed_whole, filter(None, kernel.first.labels)))
    choice = choose(kernel.op.call, tensors, labels, labels[0], is_heavy)
    if choice is None or (is_heavy and not choice.placement.balanced):
        return None
    for x, x_labels in zip(tensors, labels, strict=True):
        if is_split(x) and choice == (tuple(x_labels[axis] for axis in x.axes), x.placement):
            return choice
    return None


def _ungrouped(labels: Labels, lengths: dict[Hashable, set[int]]) -> Labels:
    return [label if len(lengths.get(label, ())) == 1 else None for label in labels]


def _count_groups(lengths: set[int], ranks: int, multiple: int) -> int:
    """Returns into how many equal groups axes of these `lengths` are cut, or 0 if they cannot be.

    Heads that are fewer than the groups are repeated, so the fewest that balance the ranks win.
    """
    most, remainder = divmod(max(lengths), multiple)
    if remainder:
        return 0
    if len(lengths) == 1:
        return most
    divisors = [n for n in range(min(ranks, most), most + 1) if most % n == 0]
    fitting = [n for n in divisors if all(max(n, m) % min(n, m) == 0 for m in lengths)]
    return min(fitting, key=lambda groups: _largest_share(groups, ranks))


def _largest_share(groups: int, ranks: int) -> float:
    return math.ceil(groups / ranks) / groups


def _deal(call: SplitCall, groups: int, length: int) -> Placement:
    """Deals `length` indices in equal `groups`. If these are few, the last ranks get none."""

    def deal() -> Placement:
        are_few = groups < call.group.size
        ranks = Runs.blocks(groups, groups) if are_few else call.blocks(groups).runs
        return call.placement(ranks.stretch(length // groups))

    return call.table(("groups", groups, length), deal)


def _deal_copies(call: SplitCall, heads: int, copies: int) -> Placement:
    """Of `heads` that are each repeated, gives every rank one copy: of head `rank % heads`."""

    def deal() -> Placement:
        ranks = torch.arange(copies * heads, device="cpu").view(copies, heads).T.flatten()
        return call.placement(ranks.where(ranks < call.group.size, NOBODY))

    return call.table(("copies", heads, copies), deal)


def local_part(call: SplitCall, operand: Operand, split: KernelSplit) -> Tensor:
    """Returns the plain tensor that this rank passes to the kernel. It may communicate."""
    x = operand.tensor
    is_shared = all(_length(operand, label) == 1 for label in split.choice.labels)
    if is_shared and not is_split(x):
        whole: Tensor = full_tensor(x)
        return whole
    label = split.choice.labels[0]
    if split.groups and label in operand.labels:
        groups = 1 if is_shared else split.groups
        local = _local_groups(call, x, operand.labels.index(label), groups)
    else:
        local = local_operand(x, operand.labels, split.choice)
    return _in_memory_order(local, x)


def _local_groups(call: SplitCall, x: Tensor, axis: int, groups: int) -> Tensor:
    if groups < call.group.size:
        placement = _deal_copies(call, groups, math.ceil(call.group.size / groups))
    else:
        placement = _deal(call, groups, max(x.shape[axis], groups))
    repeats = placement.total // x.shape[axis]
    if repeats > 1:
        x = x.repeat_interleave(repeats, axis)
    local: Tensor = to_local(x, (axis,), placement)
    return local


def _in_memory_order(local: Tensor, x: Tensor) -> Tensor:
    """Returns `local` with its axes ordered in memory as in `x`. Kernels insist on such orders."""
    strides = geometry.compact(x.shape, x.stride())
    if strides is None:
        return local.contiguous()
    order = sorted(range(x.ndim), key=lambda axis: -strides[axis])
    inverse = [order.index(axis) for axis in range(x.ndim)]
    return local.permute(order).contiguous().permute(inverse)
