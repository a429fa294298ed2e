"""Products of matrices. A linear layer is where a whole tensor begins to be split.

A model's inputs are whole on every rank. Its first costly operator takes a share of the rows, which
needs no communication, and later operators follow that split:

    h = F.linear(x, weight)  # x is whole, [2, 4096, 64]; each of 4 ranks computes 1,024 tokens

In the labels (see labels.py), "i" stands for the rows of a product, "j" for its columns, and "k"
for the axis that is summed over.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from seqsync.torch._internals.compat import GROUPED_MM, PLAIN
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.logits import head
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.placement import Axes, Split
from seqsync.torch._sharded.rules.axes import run_filled
from seqsync.torch._sharded.rules.labels import (
    Labels,
    choice_for,
    label_axes,
    parse_terms,
    run_on_shards,
    start_split,
)
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split, redistribute, to_local
from seqsync.torch._transport.memory import upload


@rule("linear", "own")
def linear(op: Op) -> object:
    """Splits the rows of the input. Every rank uses the whole weights."""
    x = op.args[0]
    weight = op.get(1, "weight")
    op.flops = 2 * math.prod(x.shape[:-1]) * weight.numel()
    if x.ndim < 2 or weight.ndim != 2:
        return NotImplemented

    if running.call and not is_split(x) and op.call.is_short_context(x):
        return NotImplemented

    row_axes = range(x.ndim - 1)
    x = start_split(op.call, x, row_axes)
    labels = [*row_axes, None]
    choice = choice_for(op, [x], [labels], labels, heavy=True)
    if choice is None:
        return NotImplemented
    split = Split(cast(Axes, choice.labels), choice.placement)  # each label is its axis
    if x is not op.args[0]:  # the split begins here
        op.call.most_tokens = max(op.call.most_tokens, math.prod(x.shape[:-1]))
        return _linear_on_rows(op, split, x)
    return op.decide(_linear_on_rows, split)


def _linear_on_rows(op: Op, split: Split, x: Tensor | None = None) -> Tensor:
    """Runs a linear layer on this rank's rows of `x`, which by default is its input."""
    if x is None:
        x = op.args[0]
    weight = op.get(1, "weight")
    bias = op.get(2, "bias")
    weights = [weight] if bias is None else [weight, bias]
    logits_dtype = head.deferred_dtype(op, x, weights)
    rows = to_local(x, *split)
    if logits_dtype is None:
        return from_local(op.call, op.run(rows), *split)

    # The large logits of an output head are deferred (see head.py). They keep a copy of the input,
    # which the model may overwrite in the meantime.
    hidden = from_local(op.call, rows.to(logits_dtype, copy=True), *split)
    op.call.deferred_head = max(op.call.deferred_head or (0, 0), (len(weight), weight.shape[1]))
    return head.defer(hidden, weights)


@rule("embedding", "own")
def embedding(op: Op) -> object:
    """Splits the ids. Every rank looks up its share in the whole table."""
    if op.func is torch.embedding:  # it takes the table first
        return NotImplemented
    if op.kwargs.get("max_norm") or op.kwargs["scale_grad_by_freq"]:  # both depend on all ids
        return NotImplemented

    ids = op.args[0]
    op.call.most_ids = max(op.call.most_ids, ids.numel())
    if running.scope and not is_split(ids):
        # Beginning with the split that the layers will have saves a move.
        split = running.scope.expected(op.call, ids.shape)
        if split:
            ids = redistribute(ids, op.call, *split)
    axes = list(range(ids.ndim))
    ids = start_split(op.call, ids, axes)
    return run_on_shards(op, op.run, [ids], [axes], axes)


@rule("embedding_bag", "own")
def embedding_bag(op: Op) -> object:
    """Splits the bags, if each is a row of the ids."""
    ids = op.args[0]
    if op.func is torch.embedding_bag or ids.ndim != 2 or op.get(2, "offsets") is not None:
        return NotImplemented
    if op.kwargs.get("max_norm") or op.kwargs.get("scale_grad_by_freq"):
        return NotImplemented
    _, table, *weights = tensors = op.tensors()
    rows = [0, None]
    labels = [rows, label_axes(table, range(table.ndim)), *(label_axes(x, [1]) for x in weights)]
    choice = choice_for(op, tensors, labels, rows) if ids.numel() else None
    if choice is None or any(x.shape != ids.shape for x in weights):
        return NotImplemented
    return run_filled(op.call, op.run_on, tensors, labels, [rows], choice)


def _batch_labels(ndim: int) -> range:
    """Returns labels for the axes before the last two. They count from the end, to broadcast."""
    return range(2 - ndim, 0)


def _product(
    op: Op,
    run: Callable[..., object],
    tensors: Sequence[Tensor],
    labels: Sequence[Labels],
    out: Labels,
) -> object:
    """Runs a product on shards, and counts its FLOPs. It begins a split if no factor has one."""
    sizes: dict[Hashable, int] = {}
    for x, x_labels in zip(tensors, labels, strict=True):
        for label, size in zip(x_labels, x.shape, strict=True):
            if size != 1:
                sizes[label] = size
    multiplies = len(tensors) > 1  # `einsum` with one operand only permutes and sums
    op.flops = 2 * math.prod(sizes.values()) if multiplies else 0

    if multiplies and not any(map(is_split, tensors)):
        first, *others = tensors
        row_axes = [axis for axis, label in enumerate(labels[0][:-1]) if label in out]
        tensors = [start_split(op.call, first, row_axes), *others]
    elif _gives_scores(tensors, labels, out, sizes):
        # A softmax or a relative shift needs whole rows, and moving the result would cost more.
        rows = set(labels[0]) & set(out)
        labels = [[label if label in rows else None for label in each] for each in labels]
    return run_on_shards(op, run, tensors, labels, out, heavy=multiplies)


def _gives_scores(
    tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels, sizes: dict[Hashable, int]
) -> bool:
    """Returns whether two factors are split along axes of their own, and the product is larger."""
    if len(tensors) != 2:
        return False
    for x, own, other in zip(tensors, labels, reversed(labels), strict=True):
        if not is_split(x) or own[x.axes[-1]] in other:
            return False
    elements = math.prod(sizes.get(label, 1) for label in out)
    return all(elements > x.numel() for x in tensors)


@rule("matmul __matmul__ __rmatmul__ linalg_matmul mm bmm mv", "own")
def matmul(op: Op) -> object:
    tensors = op.tensors()
    if len(tensors) != 2 or len(op.args) + len(op.kwargs) != 2:
        return NotImplemented
    if op.name == "__rmatmul__":
        tensors.reverse()
    a, b = tensors
    if not _can_multiply(a, b):
        return NotImplemented

    broadcasts = "matmul" in op.name
    if broadcasts and _repeats_one_matrix(a, b):
        a = a[0]
    rows = ["i"] if a.ndim > 1 else []
    columns = ["j"] if b.ndim > 1 else []
    a_labels = [*_batch_labels(a.ndim), *rows, "k"]
    b_labels = [*_batch_labels(b.ndim), "k", *columns]
    out = [*_batch_labels(max(a.ndim, b.ndim)), *rows, *columns]
    run = torch.matmul if broadcasts else op.func
    return _product(op, run, [a, b], [a_labels, b_labels], out)


def _can_multiply(a: Tensor, b: Tensor) -> bool:
    if a.ndim == 0 or b.ndim == 0:
        return False
    summed_axis = -2 if b.ndim > 1 else -1
    return a.shape[-1] == b.shape[summed_axis]


def _repeats_one_matrix(a: Tensor, b: Tensor) -> bool:
    """Returns whether `a` is a constant matrix, expanded to the samples of the split `b`.

    Rotary embeddings do that. Without its axis of samples, `a` fits a split of samples and tokens.
    """
    if not a.ndim == b.ndim == 3 or type(a) not in PLAIN or not is_split(b):
        return False
    return len(a) == len(b) and a.stride(0) == 0 and not a.requires_grad


@rule("tensordot inner dot vdot outer ger", "own")
def tensordot(op: Op) -> object:
    """Sums over pairs of axes. The result has the others of the first factor, then the second's."""
    tensors = op.tensors()
    if len(tensors) != 2 or not all(x.ndim for x in tensors):
        return NotImplemented
    a, b = tensors
    dims: Any = 0 if op.name in ("outer", "ger") else ([-1], [-1])
    if op.name == "tensordot":
        dims = op.get(2, "dims", 2)
    try:
        of_a, of_b = (range(-dims, 0), range(dims)) if isinstance(dims, int) else dims
        summed = {range(b.ndim)[j]: range(a.ndim)[i] for i, j in zip(of_a, of_b, strict=True)}
    except (IndexError, TypeError, ValueError):
        return NotImplemented
    if any(a.shape[i] != b.shape[j] for j, i in summed.items()):
        return NotImplemented
    a_labels = list(range(a.ndim))
    b_labels = [summed.get(axis, a.ndim + axis) for axis in range(b.ndim)]
    out = [label for label in a_labels + b_labels if label not in summed.values()]
    return _product(op, op.run_on, tensors, [a_labels, b_labels], out)


@rule("addmm baddbmm", "own")
def add_product(op: Op) -> object:
    """The summed axis is never split here, since each rank would add the bias."""
    batch = ["b"] if op.name == "baddbmm" else []
    factor = "batch" if batch else "mat"
    bias, a, b = op.args[0], op.get(1, f"{factor}1"), op.get(2, f"{factor}2")
    scales = {name: x for name, x in op.kwargs.items() if name in ("alpha", "beta")}
    if len(op.args) + len(op.kwargs) - len(scales) != 3 or a is None or b is None:
        return NotImplemented
    out = [*batch, "i", "j"]
    if not a.ndim == b.ndim == len(out) or not _can_multiply(a, b) or bias.ndim > len(out):
        return NotImplemented

    op.flops = 2 * a.numel() * b.shape[-1]
    if not is_split(b):
        a = start_split(op.call, a, range(a.ndim - 1))
    bias_labels = out[len(out) - bias.ndim :]
    labels: list[Labels] = [bias_labels, [*batch, "i", None], [*batch, None, "j"]]
    run = functools.partial(op.func, **scales)
    return run_on_shards(op, run, [bias, a, b], labels, out, heavy=True)


@rule(f"grouped_mm {GROUPED_MM}", "own")
def grouped_mm(op: Op) -> object:
    """Multiplies each local row by the weights of its expert.

    The rows of each expert lie together, and `offs` has their ends. A shard keeps its rows in
    order, so only these ends change.
    """
    x = op.args[0]
    weights = op.get(1, "mat_b")
    ends = op.kwargs.get("offs")
    if len(op.args) != 2 or not is_split(x):
        return NotImplemented
    if x.axes != (0,) or x.ndim != 2 or weights.ndim != 3:
        return NotImplemented
    op.flops = 2 * x.numel() * weights.shape[-1]
    has_empty_shard = 0 in x.placement.layout.counts
    if ends is None or op.kwargs.get("bias") is not None or has_empty_shard:
        return NotImplemented

    local_rows = upload(x.placement.local_indices, x.device)
    local_ends = torch.searchsorted(local_rows, full_tensor(ends).long()).to(ends.dtype)
    options = op.kwargs | {"offs": local_ends}
    local = op.func(x.local, full_tensor(weights), **options)
    return from_local(op.call, local, (0,), x.placement)


@rule("cdist", "own")
def distances(op: Op) -> object:
    """Splits the batch or either set of points, but never the coordinates of a point."""
    if len(op.args) < 2:
        return NotImplemented
    a, b, *_ = op.args
    if a is None or b is None or min(a.ndim, b.ndim) < 2:
        return NotImplemented
    a_labels: Labels = [*_batch_labels(a.ndim), "i", None]
    b_labels: Labels = [*_batch_labels(b.ndim), "j", None]
    out: Labels = [*_batch_labels(max(a.ndim, b.ndim)), "i", "j"]
    return run_on_shards(op, op.run_on, [a, b], [a_labels, b_labels], out)


@rule("einsum", "view")
def einsum(op: Op) -> object:
    """Takes the labels from the equation, which must name the axes of its result."""
    equation, *tensors = op.args
    if len(tensors) == 1 and isinstance(tensors[0], list | tuple):
        tensors = list(tensors[0])
    if not isinstance(equation, str) or equation.count("->") != 1:
        return NotImplemented
    terms, result = equation.replace(" ", "").split("->")
    labels, (out,) = parse_terms(terms.split(","), tensors, [result])

    # Each axis needs a label of its own. A repeated one, as in "ii->i", takes a diagonal.
    distinct_labels = [len(set(x_labels)) for x_labels in labels]
    if distinct_labels != [x.ndim for x in tensors]:
        return NotImplemented
    return _product(op, lambda *shards: op.func(equation, *shards), tensors, labels, out)
