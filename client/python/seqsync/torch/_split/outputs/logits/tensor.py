"""Defines a tensor that has a term in place of its values, and the two ways to read it.

`stored` computes all values and keeps them. `reduce` runs a function on blocks of rows, and again
in the backward pass.

Such a tensor has the autograd graph of the plain run, so hooks, views and writes mean what they do
there. Usually no gradient flows through that graph: `reduce` sends it straight to the operands of
the head. It takes the graph, whole, only if the script waits for a gradient on the way.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable, Sequence
from typing import Any, TypeGuard

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from seqsync._messages import format_size
from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import source_line
from seqsync.torch._sharded.logits.head_chunks import Autocast
from seqsync.torch._split.outputs.logits import terms
from seqsync.torch._split.outputs.logits.terms import (
    GradientSums,
    Plain,
    RowBlock,
    Term,
    TermOperand,
)
from seqsync.torch._split.outputs.methods import WithoutMemory, view_like

LARGE_BYTES = 16 << 20  # of logits that get a warning if they are computed whole

# From blocks of rows to tensors with as many rows.
Reduction = Callable[..., Sequence[Tensor]]

_NO_MEMORY = (
    "an extension has read the memory of logits that seqsync has not computed, to save memory. "
    "Pass it seqsync.torch.whole(logits)"
)


@dataclasses.dataclass
class _Memory:
    """Holds what a tensor shares with its views."""

    term: Term
    geometry: Tensor
    whole: Tensor | None = None
    # Each write so far has given the view with this geometry the values of this term.
    writes: list[tuple[Term, Tensor]] = dataclasses.field(default_factory=list)


class TermTensor(WithoutMemory):
    """Keeps a term in place of its values. Its subclass `OwnLogits` handles the operators."""

    no_memory = _NO_MEMORY
    term: Term
    memory: _Memory
    known_writes: int  # how many of the writes to `memory` its term includes

    @classmethod
    def of(
        cls, term: Term, geometry: Tensor, device: torch.device, base: TermTensor | None = None
    ) -> TermTensor:
        """Returns the tensor that `term` describes, as a view if it has a `base`."""
        is_inference = torch.is_inference_mode_enabled() if base is None else base.is_inference()
        with torch.inference_mode(is_inference):
            x = cls.like(geometry, device)
        term.tensor = term.tensor or weakref.ref(x)
        x.term = term
        x.memory = _Memory(term, geometry) if base is None else base.memory
        x.known_writes = 0 if base is None else base.known_writes
        return x

    def overwrite(self, term: Term) -> None:
        """Takes the values of `term`. A later read of any other view computes all values."""
        term.tensor = weakref.ref(self)
        self.term = term
        self.memory.writes.append((term, self.geometry))
        self.known_writes += 1

    def stored(self, reader: str) -> Tensor:
        memory = self.memory
        if memory.whole is None:
            self.warn_of(reader)
            with torch.inference_mode(False), torch.no_grad():
                memory.whole = _whole(memory, self.device)
        return view_like(memory.whole, self.geometry)

    def become(self, value: Tensor) -> None:
        with compat.without_subclasses():
            self.data = self.of(self.term, value, value.device, self)
        self.geometry = value
        self.memory = _Memory(self.term, value, value)

    def observe(self, reader: str) -> None:
        """Makes the whole gradient pass through this tensor, also that of earlier reductions."""
        self.warn_of(reader)
        self.term.is_observed = True

    def warn_of(self, reader: str) -> None:
        """Warns once for each head that `reader` computes its large logits whole."""
        size = self.memory.geometry.nbytes
        heads = [head for head in terms.heads_of([self.term]) if not head.has_warned]
        if size < LARGE_BYTES or not heads:
            return
        for head in heads:
            head.has_warned = True
        line = source_line()
        warn(
            f"{reader} at {line} needs all logits at once ({format_size(size)}), so splitting "
            "does not reduce their memory. The result is the same. Cross-entropy, CTC, and softmax "
            "followed by a gather or a sum, run on a few tokens at a time",
            key=(__name__, line),
        )


def is_uncomputed(x: object) -> TypeGuard[TermTensor]:
    """Returns whether `x` is a tensor whose values have not been computed yet."""
    return isinstance(x, TermTensor) and x.memory.whole is None


def is_deferred(x: object) -> bool:
    """Returns whether the values of `x` have not been computed, and its term describes them."""
    return is_uncomputed(x) and x.known_writes == len(x.memory.writes)


def _whole(memory: _Memory, device: torch.device) -> Tensor:
    base = memory.geometry
    whole = torch.empty_strided(base.shape, base.stride(), dtype=base.dtype, device=device)
    # Of several writes to one view, only the last counts.
    layers = {id(x): (term, x) for term, x in [(memory.term, base), *memory.writes]}
    for term, geometry in layers.values():
        view = view_like(whole, geometry)
        for index in terms.blocks([term], terms.row_shape(view.shape, term.axis).numel(), device):
            table, coordinates = terms.locate(view, view.shape, term.axis, index)
            table[coordinates] = RowBlock().rows(term, index)
    return whole


def as_plain(x: Tensor, reader: str) -> Tensor:
    """Returns `x` as a plain tensor. `reader` names the use that needs one, for a warning."""
    return x.computed(reader) if isinstance(x, TermTensor) else x


def reduce(function: Reduction, x: TermTensor, *others: Tensor) -> list[Tensor]:
    """Returns `function` of the rows of `x` and `others`, whose shapes differ at most in classes.

    A row of a result is on the axis of the classes.
    """
    # A clone of a deferred tensor is free, and no later write reaches it. Probabilities as targets
    # are too large to copy, and autograd would not let them change either.
    inputs = [
        each if each.shape == x.shape and not is_deferred(each) else each.clone()
        for each in (x, *(y if is_deferred(y) else as_plain(y, "a loss") for y in others))
    ]
    job = _Job(function, inputs, x.term.axis)
    originals = [operand.original for operand in job.operands]
    # Saved in place of a tensor, the job lives as long as the graph's buffers, not as the loss.
    with saved_tensors_hooks(lambda _: job, lambda _: torch.empty(0)):
        results = _apply(job, *inputs, *originals)
    shape = terms.row_shape(x.shape, job.axis)
    return [y.view(*shape, y.shape[1]).movedim(-1, job.axis).contiguous() for y in results]


class _Job:
    """Holds the function and the inputs of one call of `reduce`, for both of its passes."""

    def __init__(self, function: Reduction, inputs: Sequence[Tensor], axis: int) -> None:
        first = inputs[0]
        self.inputs = inputs
        self.axis = axis
        self._function = function
        self._autocast = Autocast.current(first.device)
        self._count = terms.row_shape(first.shape, axis).numel()
        self._terms = [
            x.term if isinstance(x, TermTensor) else Plain(TermOperand(x), first.shape, axis)
            for x in inputs
        ]
        self._reached = terms.ancestry(self._terms, by_gradient=True)
        operands = [x for term in self._reached for x in term.operands if x.original is not None]
        self._has_shortcut = not any(x.has_new_history() for x in operands)
        self.operands = operands if self._has_shortcut else []

    def _results(self, block: RowBlock, index: Tensor) -> Sequence[Tensor]:
        rows = [block.rows(term, index) for term in self._terms]
        with self._autocast.restored():
            return self._function(*rows)

    def _blocks(self) -> list[Tensor]:
        return list(terms.blocks(self._terms, self._count, self.inputs[0].device))

    def forward(self) -> tuple[Tensor, ...]:
        results = [self._results(RowBlock(), index) for index in self._blocks()]
        return tuple(torch.cat(parts) for parts in zip(*results, strict=True))

    def backward(self, grads: dict[int, Tensor]) -> list[Tensor | None]:
        """Returns the gradients of `inputs` and of `operands`. Only one of the two gets any.

        `grads` has those of the results, by their position.
        """
        is_observed = any(term.needs_whole_gradient() for term in self._reached)
        if is_observed or torch.is_grad_enabled() or not self._has_shortcut:
            return [*self._gradients_of_inputs(grads), *[None] * len(self.operands)]
        sums = GradientSums()
        for index in self._blocks():
            block = RowBlock()
            with torch.enable_grad():
                results = self._results(block, index)
            block.add_gradients([(results[i], x[index]) for i, x in grads.items()], sums)
            del block, results  # which hold logits
        # Autograd gives zeros to the unread parts of a stack, and weight decay acts on those.
        stacks = [term for term in self._reached if isinstance(term, terms.Concatenation)]
        stacked = {x for term in terms.ancestry(stacks, by_gradient=True) for x in term.operands}
        found = [sums[x] if x in stacked else sums.get(x) for x in self.operands]
        return [*[None] * len(self.inputs), *found]

    def _gradients_of_inputs(self, grads: dict[int, Tensor]) -> list[Tensor | None]:
        """Differentiates all rows at once."""
        for term in self._terms:
            for operand in term.operands:
                operand.read()  # which raises if the script has changed it
        with torch.enable_grad(), self._autocast.restored():
            inputs = [as_plain(x, "the gradient of the logits") for x in self.inputs]
            rows = [x.movedim(self.axis, -1) for x in inputs]
            results = self._function(*(x.reshape(self._count, x.shape[-1]) for x in rows))
        found = gradients_of([results[i] for i in grads], rows, list(grads.values()))
        return [None if x is None else x.movedim(-1, self.axis) for x in found]


def gradients_of(
    results: Sequence[Tensor], inputs: Sequence[Tensor], given: Sequence[Tensor]
) -> list[Tensor | None]:
    """Differentiates within a backward pass, with a graph if that pass builds one."""
    wanted = [x for x in inputs if x.requires_grad]
    grads = iter(torch.autograd.grad(results, wanted, given, create_graph=torch.is_grad_enabled()))
    return [next(grads) if x.requires_grad else None for x in inputs]


class _Reduce(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, job: _Job, *tensors: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(torch.empty(0))
        ctx.job = weakref.ref(job)
        with saved_tensors_hooks(Tensor.detach, lambda x: x):  # a kernel may use autograd itself
            return job.forward()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        given = {i: grad for i, grad in enumerate(grads) if grad is not None}
        if not given:
            return (None,) * len(ctx.needs_input_grad)
        ctx.saved_tensors  # noqa: B018 (it raises if an earlier pass has freed the job)
        return None, *ctx.job().backward(given)


_apply: Callable[..., tuple[Tensor, ...]] = compat.raw_apply(_Reduce)
