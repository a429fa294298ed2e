"""Products of matrices. A linear layer is where a whole tensor begins to be split."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._compat import GROUPED_MM
from seqsync.torch._sharded import head
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.operators import Op, rule
from seqsync.torch._sharded.rules.labels import Labels, parse_terms, run_on_shards, start_split
from seqsync.torch._sharded.tensor import from_local, full_tensor, is_split, redistribute
from seqsync.torch._transport.memory import upload


@rule("linear", "own")
def linear(op: Op) -> Any:
    x, weight = op.args[0], op.get(1, "weight")
    rows = list(range(x.ndim - 1))
    op.flops = 2 * x.shape[:-1].numel() * weight.numel()
    if x.ndim < 2 or weight.ndim != 2:
        return NotImplemented
    x, labels, bias = start_split(op.call, x, rows), [*rows, None], op.get(2, "bias")
    weights = [weight] if bias is None else [weight, bias]
    if not (dtype := is_split(x) and head.compute_type(op, x, weights)):
        return run_on_shards(op, op.run, [x], [labels], labels, heavy=True)
    hidden = run_on_shards(op, lambda y: y.to(dtype, copy=True), [x], [labels], labels, heavy=True)
    return head.defer(hidden, weights) if is_split(hidden) else NotImplemented


@rule("embedding", "own")
def embedding(op: Op) -> Any:
    ids = op.args[0]
    if op.func is torch.embedding or op.kwargs.get("max_norm") or op.kwargs["scale_grad_by_freq"]:
        return NotImplemented
    rows = list(range(ids.ndim))
    if running.scope and not is_split(ids):
        split = running.scope.expected(op.call, ids.shape)
        ids = redistribute(ids, op.call, *split) if split else ids
    return run_on_shards(op, op.run, [start_split(op.call, ids, rows)], [rows], rows)


def _product(
    op: Op, run: Any, tensors: Sequence[Tensor], labels: Sequence[Labels], out: Labels
) -> Any:
    sizes: dict[Hashable, int] = {}
    for x, own in zip(tensors, labels, strict=True):
        sizes.update((label, n) for label, n in zip(own, x.shape, strict=True) if n != 1)
    op.flops = 2 * math.prod(sizes.values()) * (len(tensors) > 1)
    if not any(map(is_split, tensors)) and len(tensors) > 1:
        kept = [axis for axis, label in enumerate(labels[0][:-1]) if label in out]
        tensors = [start_split(op.call, tensors[0], kept), *tensors[1:]]
    return run_on_shards(op, run, tensors, labels, out, heavy=len(tensors) > 1)


@rule("matmul __matmul__ __rmatmul__ linalg_matmul mm bmm mv", "own")
def matmul(op: Op) -> Any:
    tensors = op.tensors()[:: -1 if op.name == "__rmatmul__" else 1]
    if len(tensors) != 2 or len(op.args) + len(op.kwargs) != 2 or not all(x.ndim for x in tensors):
        return NotImplemented
    a, b = tensors
    if a.shape[-1] != b.shape[max(-2, -b.ndim)]:
        return NotImplemented
    if "matmul" in op.name and a.ndim == b.ndim == 3 and is_split(b) and type(a) is Tensor:
        # As in rotary embeddings, `a` may repeat one matrix for all samples.
        if len(a) == len(b) and not (a.stride(0) or a.requires_grad):
            tensors[0] = a = a[0]
    rows, columns = ["i"] * (a.ndim > 1), ["j"] * (b.ndim > 1)
    labels = [[*range(2 - a.ndim, 0), *rows, "k"], [*range(2 - b.ndim, 0), "k", *columns]]
    out = [*range(2 - max(a.ndim, b.ndim), 0), *rows, *columns]
    return _product(op, torch.matmul if "matmul" in op.name else op.func, tensors, labels, out)


@rule("addmm baddbmm", "own")
def add_product(op: Op) -> Any:
    if len(op.args) != 3 or not op.kwargs.keys() <= {"alpha", "beta"}:
        return NotImplemented
    (bias, a, b), batch = op.args, ["b"] * (op.name == "baddbmm")
    if not a.ndim == b.ndim == 2 + len(batch) or a.shape[-1] != b.shape[-2] or bias.ndim > a.ndim:
        return NotImplemented
    op.flops, out = 2 * a.numel() * b.shape[-1], [*batch, "i", "j"]
    a = a if is_split(b) else start_split(op.call, a, range(a.ndim - 1))
    labels: list[Labels] = [out[len(out) - bias.ndim :], [*batch, "i", None], [*batch, None, "j"]]
    return run_on_shards(op, op.run_on, [bias, a, b], labels, out, heavy=True)


@rule(f"grouped_mm {GROUPED_MM}", "own")
def grouped_mm(op: Op) -> Any:
    """The rows of each expert lie together, and `offs` has their ends."""
    x, weights, ends = op.args[0], op.get(1, "mat_b"), op.kwargs.get("offs")
    if len(op.args) != 2 or not is_split(x) or x.axes != (0,) or x.ndim != 2 or weights.ndim != 3:
        return NotImplemented
    op.flops = 2 * x.numel() * weights.shape[-1]
    if ends is None or op.kwargs.get("bias") is not None or not min(x.placement.layout.counts):
        return NotImplemented
    own = torch.searchsorted(upload(x.placement.mine, x.device), full_tensor(ends).long()).to(
        ends.dtype
    )
    return from_local(
        op.call,
        op.func(x.local, full_tensor(weights), **op.kwargs | {"offs": own}),
        (0,),
        x.placement,
    )


@rule("cdist", "own")
def distances(op: Op) -> Any:
    a, b = op.args[:2] if len(op.args) > 1 else (None, None)
    if a is None or b is None or min(a.ndim, b.ndim) < 2:
        return NotImplemented
    labels: list[Labels] = [[*range(2 - x.ndim, 0), own, None] for x, own in ((a, "i"), (b, "j"))]
    out: Labels = [*range(2 - max(a.ndim, b.ndim), 0), "i", "j"]
    return run_on_shards(op, op.run_on, [a, b], labels, out)


@rule("linalg_solve_triangular linalg_inv")
def solve(op: Op) -> Any:
    tensors = op.tensors()
    labels = [[*range(2 - x.ndim, 0), None, None] for x in tensors]
    if min(x.ndim for x in tensors) < 2:
        return NotImplemented
    return run_on_shards(op, op.run_on, tensors, labels, max(labels, key=len))


@rule("einsum", "view")
def einsum(op: Op) -> Any:
    text, *tensors = op.args
    tensors = tensors[0] if len(tensors) == 1 and isinstance(tensors[0], list | tuple) else tensors
    if not isinstance(text, str) or text.count("->") != 1:
        return NotImplemented
    terms, result = text.replace(" ", "").split("->")
    labels, (out,) = parse_terms(terms.split(","), tensors, [result])
    if [len(set(own)) for own in labels] != [x.ndim for x in tensors]:
        return NotImplemented
    return _product(op, lambda *parts: op.func(text, *parts), tensors, labels, out)
