"""Describes logits, and what follows from them row by row, so that any rows can be computed alone.

    logits = Linear(hidden, weight)
    scaled = RowWise(lambda rows: rows / 2, [logits], axis=2)
    RowBlock().rows(scaled, torch.tensor([0, 7]))  # has the shape (2, classes)

A row has all classes of one token. The rows are numbered in the order of the other axes. A term
never changes its value, whatever the script writes to the tensor that it described.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.logits import head_chunks
from seqsync.torch._sharded.logits.formula import linear


class TermOperand:
    """Holds a plain tensor that a term reads."""

    def __init__(self, tensor: Tensor, copy: bool = False) -> None:
        needs_grad = tensor.requires_grad and torch.is_grad_enabled()
        self.original = tensor if needs_grad else None
        self._original_writes = compat.write_count(tensor)
        self._value = tensor.detach().clone() if copy else tensor
        self._value_writes = compat.write_count(self._value)

    def read(self) -> Tensor:
        if compat.write_count(self._value) != self._value_writes:
            raise UnsupportedError(
                f"a tensor of shape {tuple(self._value.shape)} was changed in place after it was "
                "combined with the logits, and the result is still needed. seqsync computes that "
                "result late to save memory. Change a clone of the tensor instead"
            )
        return self._value.detach()

    def has_new_history(self) -> bool:
        """Says whether a gradient for `original` would miss the node that the term has read."""
        if self.original is None:
            return False
        is_written = compat.write_count(self.original) != self._original_writes
        return is_written or not self.original.requires_grad


class GradientSums(dict[TermOperand, Tensor]):
    """Sums the gradient of each operand over all blocks, in at least float32."""

    def __missing__(self, operand: TermOperand) -> Tensor:
        value = operand.read()
        dtype = torch.promote_types(value.dtype, torch.float32)
        self[operand] = value.new_zeros(value.shape, dtype=dtype)
        return self[operand]


class Term:
    """Describes the value of a tensor that has its classes on `axis`."""

    def __init__(
        self, axis: int, parents: Sequence[Term] = (), operands: Sequence[TermOperand] = ()
    ) -> None:
        self.axis = axis
        self.parents = parents
        self.operands = operands
        self.depth: int = 1 + max((parent.depth for parent in parents), default=0)
        self.passes_gradient = torch.is_grad_enabled()
        self.is_observed = False  # by a hook or `torch.autograd.grad`
        self.tensor: weakref.ref[Tensor] | None = None

    def needs_whole_gradient(self) -> bool:
        """Returns whether the script waits for the gradient of this term's tensor."""
        # In PyTorch 2.4, `backward(inputs=...)` sets `retains_grad` without `__torch_function__`.
        tensor = self.tensor() if self.tensor else None
        return self.is_observed or (tensor is not None and tensor.retains_grad)

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        """Computes the rows with the numbers `index`."""
        raise NotImplementedError

    def add_gradient(self, index: Tensor, grad: Tensor, sums: GradientSums) -> None:
        """Passes the gradient of those rows on to `operands`."""
        raise NotImplementedError


class Plain(Term):
    """Describes a plain tensor that broadcasts to `shape`, but keeps its size on `axis`."""

    def __init__(self, operand: TermOperand, shape: Sequence[int], axis: int) -> None:
        super().__init__(axis, operands=[operand])
        self._shape = shape

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        value = self.operands[0].read()
        if value.ndim == 0:  # with an axis, it would promote types differently
            return value
        table, coordinates = locate(value, self._shape, self.axis, index)
        return table[coordinates]

    def add_gradient(self, index: Tensor, grad: Tensor, sums: GradientSums) -> None:
        total = sums[self.operands[0]]
        if total.ndim == 0:
            total += grad
            return
        table, coordinates = locate(total, self._shape, self.axis, index)
        table.index_put_(coordinates, grad.to(total.dtype), accumulate=True)


class Linear(Term):
    """Describes the result of the model's head by its input, its weight and any bias."""

    def __init__(self, hidden: Tensor, *weights: Tensor) -> None:
        super().__init__(hidden.ndim - 1, operands=[TermOperand(x) for x in (hidden, *weights)])
        self.classes, self.width = weights[0].shape
        self.has_warned = False
        self._input = Plain(self.operands[0], hidden.shape, self.axis)

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        weights = (operand.read() for operand in self.operands[1:])
        return linear(self._input.rows(index, block), *weights)

    def add_gradient(self, index: Tensor, grad: Tensor, sums: GradientSums) -> None:
        hidden, *weights = self.operands
        if hidden.original is not None:
            self._input.add_gradient(index, grad @ weights[0].read(), sums)
        totals = [None if x.original is None else sums[x] for x in weights]
        head_chunks.accumulate(grad, self._input.rows(index, RowBlock()), *totals)


class RowWise(Term):
    """Describes the result of a `function` of the same rows of each of `parents`."""

    def __init__(
        self,
        function: Callable[..., Tensor],
        parents: Sequence[Term],
        axis: int,
        is_step: bool = False,
    ) -> None:
        super().__init__(axis, parents)
        self.on_rows = function
        self.is_step = is_step  # it keeps any shape with the classes last, as a `Formula` needs

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        return self.on_rows(*(block.rows(parent, index) for parent in self.parents))


class Selection(Term):
    """Describes the rows of `parent` that have the given `numbers`."""

    def __init__(self, parent: Term, numbers: Tensor, axis: int) -> None:
        super().__init__(axis, [parent])
        self._numbers = numbers.flatten()

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        return block.rows(self.parents[0], self._numbers[index])


class Concatenation(Term):
    """Describes the rows of all `parents`, one after another. `counts` says how many each has."""

    def __init__(self, parents: Sequence[Term], counts: Sequence[int]) -> None:
        super().__init__(1, parents)
        self._bounds = list(itertools.accumulate(counts, initial=0))

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        if not len(index):
            return block.rows(self.parents[0], index)
        ordered, order = index.sort()
        cuts = torch.searchsorted(ordered.cpu(), torch.tensor(self._bounds, device="cpu"))
        parts = zip(self.parents, ordered.split(cuts.diff().tolist()), self._bounds, strict=False)
        found = [block.rows(parent, own - first) for parent, own, first in parts if len(own)]
        return torch.cat(found)[order.argsort()]


class Codebooks(Term):
    """Describes the rows of `parent`, each cut into `count` rows with fewer classes."""

    def __init__(self, parent: Term, count: int, axis: int) -> None:
        super().__init__(axis, [parent])
        self._count = count

    def rows(self, index: Tensor, block: RowBlock) -> Tensor:
        needed, positions = (index // self._count).unique(return_inverse=True)
        rows: Tensor = block.rows(self.parents[0], needed).unflatten(1, (self._count, -1))
        return rows[positions, index % self._count]


class RowBlock:
    """Computes some rows of terms, each once. With gradients enabled, it keeps their graph."""

    def __init__(self) -> None:
        self._known: dict[tuple[Term, int], tuple[Tensor, Tensor]] = {}
        self._leaves: list[tuple[Term, Tensor, Tensor]] = []

    def rows(self, term: Term, index: Tensor) -> Tensor:
        key = term, id(index)
        if key not in self._known:
            # Autocast's conversions are terms of their own.
            with torch.autocast(index.device.type, enabled=False):
                rows = term.rows(index, self)
            if not term.passes_gradient:
                rows = rows.detach()
            elif torch.is_grad_enabled() and any(x.original is not None for x in term.operands):
                self._leaves.append((term, index, rows.requires_grad_()))
            self._known[key] = index, rows  # which keeps the id of `index` in use
        return self._known[key][1]

    def add_gradients(self, pairs: Sequence[tuple[Tensor, Tensor]], sums: GradientSums) -> None:
        """Passes gradients on to the operands. Each pair has a result and its gradient."""
        self._known.clear()
        pairs = [(result, grad) for result, grad in pairs if result.requires_grad]
        if not pairs:
            return
        results, given = zip(*pairs, strict=True)
        leaves = [rows for _, _, rows in self._leaves]
        with torch.autocast(results[0].device.type, enabled=False):
            grads = torch.autograd.grad(results, leaves, given, allow_unused=True)
            for (term, index, _), found in zip(self._leaves, grads, strict=True):
                if found is not None:
                    term.add_gradient(index, found, sums)


def locate(
    x: Tensor, shape: Sequence[int], axis: int, index: Tensor
) -> tuple[Tensor, tuple[Tensor, ...]]:
    """Returns a view of `x`, and where it has the rows `index` of its broadcast to `shape`.

    Flattening `x` instead could copy it.
    """
    table = x[(None,) * (1 + len(shape) - x.ndim)].movedim(1 + axis, -1)
    sizes = 1, *row_shape(shape, axis)
    coordinates = []
    for size, own_size in zip(sizes[::-1], table.shape[:-1][::-1], strict=True):
        coordinates.append(index % size if own_size > 1 else torch.zeros_like(index))
        index = index // max(size, 1)
    return table, tuple(coordinates[::-1])


def row_shape(shape: Sequence[int], axis: int) -> torch.Size:
    return torch.Size((*shape[:axis], *shape[axis + 1 :]))


def ancestry(terms: Iterable[Term], by_gradient: bool = False) -> list[Term]:
    """Returns `terms` and all that they read, or only those that their gradient reaches."""
    found: dict[Term, None] = {}
    pending = list(terms)
    while pending:
        term = pending.pop()
        if term not in found and (term.passes_gradient or not by_gradient):
            found[term] = None
            pending += term.parents
    return list(found)


def heads_of(terms: Iterable[Term]) -> list[Linear]:
    """Returns the linear layers from which `terms` follow."""
    return [term for term in ancestry(terms) if isinstance(term, Linear)]


def blocks(terms: Iterable[Term], count: int, device: torch.device) -> Iterator[Tensor]:
    """Yields the numbers of the rows of each block, which is as large as a chunk of `head_chunks`.

    Without rows, there is one empty block.
    """
    heads = heads_of(terms)
    classes = max((head.classes for head in heads), default=1)
    width = max((head.width for head in heads), default=1)
    size = head_chunks.chunk_rows(count, classes, width, device)
    for first in range(0, max(count, 1), size):
        yield torch.arange(first, min(first + size, count), device=device)
