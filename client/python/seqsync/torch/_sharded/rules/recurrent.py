"""Recurrent layers and their cells. Each rank runs some of the sequences from end to end.

With fewer sequences than ranks, the operands are gathered.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._sharded.call import MIN_TOKENS, running
from seqsync.torch._sharded.operators import Function, Op, each_tensor, rule, tensors_in
from seqsync.torch._sharded.rules.axes import evened, run_filled
from seqsync.torch._sharded.rules.labels import Labels, choice_for, start_split
from seqsync.torch._sharded.rules.random import per_rank_stream
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split, to_local

LAYERS = "lstm gru rnn_tanh rnn_relu"
CELLS = "lstm_cell gru_cell rnn_tanh_cell rnn_relu_cell"

_BATCH = "batch"
_STATE: Labels = [None, _BATCH, None]  # [layers * directions, sequences, features]


@rule(LAYERS, "own")
def recurrent(op: Op) -> object:
    """Takes the two forms in which the modules of `torch.nn` call these operators:

    (input, state, weights, has_biases, layers, dropout, train, bidirectional, batch_first)
    (data, batch_sizes, state, weights, has_biases, layers, dropout, train, bidirectional)
    """
    if len(op.args) != 9 or op.kwargs:
        return NotImplemented
    x = op.args[0]
    is_packed = isinstance(op.args[3], list | tuple)
    _, weights, _, layers, dropout, is_training, *_ = op.args[1 + is_packed :]
    _count_flops(op, weights)

    # Dropout between the layers is part of the kernel, which cannot draw one process's masks.
    has_dropout = is_training and dropout and layers > 1
    if has_dropout and (not x.is_cuda or op.call.options.needs_plain_masks):
        return NotImplemented

    def run(*args: object) -> Any:
        cause = "dropout in a recurrent layer"
        with per_rank_stream(op.call, x.device, cause) if has_dropout else contextlib.nullcontext():
            return op.func(*args, *each_tensor(op.args[len(args) :], full_tensor))

    return _packed(op, run) if is_packed else _padded(op, run)


@rule(CELLS, "own")
def cell(op: Op) -> object:
    """The arguments are an input of [sequences, features], the state, and the weights."""
    if len(op.args) < 4 or op.kwargs:
        return NotImplemented
    x, state, *weights = op.args
    _count_flops(op, tensors_in(weights, []))
    labels = [_BATCH, None]

    def run(*args: object) -> Any:
        return op.func(*args, *map(full_tensor, weights))

    return _by_sequences(op, run, x, state, labels, labels)


def _count_flops(op: Op, weights: Sequence[Tensor]) -> None:
    rows = math.prod(op.args[0].shape[:-1])
    op.flops = 2 * rows * sum(weight.numel() for weight in weights if weight.ndim > 1)


def _by_sequences(
    op: Op, run: Function, x: Tensor, state: object, x_labels: Labels, state_labels: Labels
) -> Any:
    """Returns `run(x, state)` on shards. The state of an LSTM is a pair of tensors."""
    states = tensors_in([state], [])
    if x.ndim != len(x_labels) or 0 in x.shape:
        return NotImplemented
    sequences = x.shape[x_labels.index(_BATCH)]
    if any(h.ndim != x.ndim or h.shape[-2] != sequences for h in states):
        return NotImplemented
    labels = [x_labels, *(state_labels for _ in states)]
    choice = choice_for(op, [x, *states], labels, x_labels, heavy=True)
    if choice is None:
        return NotImplemented

    def run_shards(shard: Tensor, *local_states: Tensor) -> object:
        remaining = iter(local_states)
        return run(shard, each_tensor(state, lambda _: next(remaining).contiguous()))  # for cuDNN

    return run_filled(op.call, run_shards, [x, *states], labels, labels, choice)


def _padded(op: Op, run: Function) -> object:
    x, state, *_, batch_first = op.args
    if x.ndim != 3:
        return NotImplemented
    labels = [_BATCH, None, None] if batch_first else [None, _BATCH, None]
    if running.call and not is_split(x) and not op.call.is_short_context(x):
        x = start_split(op.call, x, [labels.index(_BATCH)])
    result = _by_sequences(op, run, x, state, labels, _STATE)
    if result is NotImplemented:
        return result
    y, *last_state = result
    if batch_first:  # every kernel puts time outermost, which decides the masks of a later dropout
        y.strides = geometry.compact(y.shape, geometry.dense(y.shape, (1, 0, 2)))
    return evened(op.call, y, op.args[:1]), *last_state


def _packed(op: Op, run: Function) -> object:
    """Deals the sequences out in turn, since they are sorted by length.

    The data has the rows of each time step together. So the rows of one rank are packed too.
    """
    call = op.call
    data, batch_sizes, state, *_ = op.args
    sizes = full_tensor(batch_sizes)
    ranks = call.group.size
    if not running.call or data.ndim != 2 or sizes.sum() != len(data) or len(data) < MIN_TOKENS:
        return NotImplemented
    sequences = int(sizes[0])
    if sequences < ranks or any(h.shape[1:2] != (sequences,) for h in tensors_in([state], [])):
        return NotImplemented

    step_of_row = torch.repeat_interleave(sizes)
    sequence_of_row = torch.arange(len(data), device="cpu") - (sizes.cumsum(0) - sizes)[step_of_row]
    rows = (0,), call.placement(sequence_of_row % ranks)
    states = (1,), call.placement(torch.arange(sequences, device="cpu") % ranks)
    local_sizes = step_of_row[rows[1].local_indices].bincount()
    local_state = each_tensor(state, lambda h: to_local(h, *states).contiguous())
    y, *last_state = run(to_local(data, *rows), local_sizes, local_state)
    return from_local(call, y, *rows), *(from_local(call, h, *states) for h in last_state)
