"""Finds the nodes that cannot be part of a stretch because of a write after it.

    z = (y + 1).sin()
    y += y.mean(1, keepdim=True)  # `mean` ends the stretch

A compiler may save `y` for the backward pass instead of `y + 1`, since it does not see the write.
Autograd would raise then, or in a checkpoint use the new values.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor, fx

from seqsync.torch._internals import compat
from seqsync.torch._sharded.compiled.nodes import Values
from seqsync.torch._sharded.operators import tensors_in


def first_reader(nodes: Sequence[fx.Node], start: int, end: int, examples: Values) -> int | None:
    """Returns the first position of a stretch that computes from a tensor written after it."""
    written = _written_later(nodes[end:], examples)
    for position in range(start, end):
        node = nodes[position]
        results = tensors_in([examples.get(node)], [])
        if not results and examples.get(node) is not None:  # it reads only a size or a type
            continue
        for x in _operands(node, examples):
            if shares_memory(x, written) and not shares_memory(x, results):
                return position
    return None


def overwrites(later: Sequence[fx.Node], inputs: Iterable[fx.Node], examples: Values) -> bool:
    """Whether one of the `later` nodes writes to any of `inputs`, all of which tiles would save."""
    written = _written_later(later, examples)
    return any(shares_memory(x, written) for x in tensors_in(map(examples.get, inputs), []))


def changes(node: fx.Node, tensors: Sequence[Tensor], examples: Values) -> bool:
    """Whether `node` may write to any of the examples `tensors`."""
    return any(shares_memory(x, tensors) for x in _written_by(node, examples))


def _written_later(later: Sequence[fx.Node], examples: Values) -> list[Tensor]:
    """Without gradients nothing is saved, so no write matters."""
    if not torch.is_grad_enabled():
        return []
    return [x for node in later for x in _written_by(node, examples)]


def shares_memory(x: Tensor, others: Sequence[Tensor]) -> bool:
    for other in others:
        # Sparse tensors and those inside a transform of torch.func have no memory to compare.
        with contextlib.suppress(RuntimeError):
            if compat.is_alias(x, other):
                return True
    return False


def _written_by(node: fx.Node, examples: Values) -> Iterator[Tensor]:
    """Yields the examples that `node` may write to. A write returns its target or nothing."""
    result = examples.get(node)
    returned = tensors_in([result], [])
    for x in _operands(node, examples):
        if compat.version(x) and (result is None or id(x) in map(id, returned)):
            yield x


def _operands(node: fx.Node, examples: Values) -> list[Tensor]:
    return tensors_in(map(examples.get, node.all_input_nodes), [])
