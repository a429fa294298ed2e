"""Sends each helper only its rows of a large table, such as the rotary one.

    x * cos     # `x` is split along its tokens, and the plain `cos` has a row for each of them

The table becomes a sharded tensor with the layout of `x`.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.operators import Kwargs, replace_tensors, tensors_in
from seqsync.torch._sharded.tensor import Sharded, SplitTensor, from_local, is_split
from seqsync.torch._single import copies, operands
from seqsync.torch._single.copies import Form
from seqsync.torch._single.messages import thread
from seqsync.torch._single.orders import order, publish
from seqsync.torch._single.process import Box, process
from seqsync.torch._transport.memory import upload


class _OfScript(Box):
    def __reduce__(self) -> tuple[Any, ...]:
        return Box, ()


def split_tables(args: Any, kwargs: Kwargs) -> tuple[Any, Kwargs]:
    """Takes the arguments of a pointwise operator."""
    tensors = tensors_in((args, kwargs), [])
    plain = (x for x in tensors if type(x) is Tensor and copies.is_plain_memory(x))
    tables = [x for x in plain if x.nbytes >= copies.Kept.least_bytes]
    like = next(filter(is_split, tensors), None) if tables else None
    if like is None or len(like.axes) != 1 or like.is_stale:
        return args, kwargs
    if torch.is_grad_enabled() and not thread.in_checkpoint:  # See Note [Saved operands].
        return args, kwargs
    axis = like.axes[0] - like.ndim
    with compat.without_modes():
        found = {id(x): x for x in tables if _has_rows(x, axis, like.shape[axis])}
        split = {
            key: order(_rows, like, axis, Form.of(x), _OfScript(x), is_operator=False)
            for key, x in found.items()
        }
    replaced: tuple[Any, Kwargs] = replace_tensors((args, kwargs), split)
    return replaced


def _has_rows(x: Tensor, axis: int, tokens: int) -> bool:
    if x.requires_grad or x.device != process.device:
        return False
    is_table = x.ndim >= -axis and x.shape[axis] == tokens and all(x.stride())
    return is_table and not copies.may_be_kept(x)


def _rows(like: SplitTensor, axis: int, form: Form, table: Box) -> Sharded:
    placement = like.placement
    counts = placement.layout.counts
    axis += len(form.shape)
    row = [n for i, n in enumerate(form.shape) if i != axis]
    nothing = [0] * len(counts)
    exchange = process.group.transport.all_to_all
    if process.helpers:
        indices = upload(placement.layout.order, process.device)[counts[0] :]
        rows = table.value.movedim(axis, 0).index_select(0, indices)
        operands.Sent.nbytes += rows.nbytes
        exchange(rows, [0, *counts[1:]], nothing)
        local = moves.take(table.value, (axis,), placement)
    else:
        no_rows = torch.empty(0, *row, dtype=form.dtype, device=form.device)
        local = exchange(no_rows, nothing, [placement.count, *nothing[1:]]).movedim(0, axis)
    result = from_local(like.call, local, (axis,), placement)
    result.strides = form.strides
    return publish(result)
