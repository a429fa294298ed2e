"""Defers the logits of a language model, which are often its largest tensor.

    logits = lm_head(hidden)                # `defer` computes nothing
    logits = logits.float().flatten(0, 1)   # nor does `apply`
    loss = F.cross_entropy(logits, labels)  # `reduce` computes a chunk of rows at a time

Deferred logits are a `Sharded` with a `Head`, which says how to compute them. Scaling,
soft-capping, conversions, `log_softmax`, and selecting or transposing tokens give deferred logits
again. Cross-entropy, CTC and `argmax` run on chunks (see `head_chunks.py`). Any other operator
reads `local`, which computes this rank's shard. That needs no communication.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.logits import head_chunks, sizes
from seqsync.torch._sharded.logits.copies import WeightCopies
from seqsync.torch._sharded.logits.formula import Formula, Transform
from seqsync.torch._sharded.logits.head_chunks import Autocast
from seqsync.torch._sharded.logits.trace import Trace, Use
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.placement import REPLICATED, Axes, Placement
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.semantics.subscripts import normalize_index
from seqsync.torch._sharded.tensor import (
    Sharded,
    filled,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)

SMALL_BYTES = 256 << 10  # of logits that are computed at once, and gathered if they are an output
_LOSS_COPIES = 4  # a loss on whole logits needs at least so many times their memory
_AUTOCAST_TYPES = {torch.float32, torch.bfloat16, torch.float16}
_POINTWISE = """float double half bfloat16 to mul __mul__ __rmul__ div __truediv__ true_divide tanh
    contiguous""".split()
_RESHAPES = "view reshape flatten unflatten squeeze unsqueeze".split()
_TRANSPOSITIONS = "transpose swapaxes swapdims permute movedim moveaxis".split()


class Head(NamedTuple):
    """Holds the input and the weights from which `formula` computes logits.

    The tensors are copies, so that an optimizer, FSDP or ZeRO-3 may change or free the originals.
    """

    hidden: Sharded
    weights: tuple[Tensor, ...]  # the weight and any bias of each linear layer
    formula: Formula
    trace: Trace | None = None

    def tensors(self) -> list[Tensor]:
        """Returns the plain operands on this rank."""
        return [self.hidden.local, *self.weights]

    def logits_of(self, hidden: Tensor) -> Tensor:
        """Computes the logits of plain hidden states. Codebooks need them with all their axes."""
        return self.formula.compute([hidden, *self.weights])

    @compat.unrecorded
    def compute(self) -> Tensor:
        """Computes this rank's shard, with a gradient in whatever mode the first reader runs."""
        call = self.hidden.call
        if call.deferred_head and call.deferred_head[0] == len(self.weights[0]):
            call.deferred_head = None
        hooks: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if compat.in_checkpoint():  # it would not repeat this, so it must not see what is saved
            hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda x: x)
        with compat.outside_transforms(), torch.inference_mode(False), torch.enable_grad(), hooks:
            local = self.logits_of(self.hidden.local)
            return self.trace.follow(local) if self.trace else local

    def detached(self) -> Sharded:
        """Returns the same deferred logits without a gradient."""
        hidden = with_local(self.hidden, self.hidden.local.detach())
        weights = tuple(weight.detach() for weight in self.weights)
        return deferred_logits(Head(hidden, weights, self.formula))

    def through(self, identity: Transform) -> Sharded:
        """Returns these logits after an autograd function that only waits for their gradient.

        One operand passes through it in their place. Autograd runs later nodes first, so its
        backward method still precedes the gradients of the head's parameters.
        """
        if not torch.is_grad_enabled():
            return self.detached()
        operands = self.tensors()
        has_own_head = not self.hidden.call.options.has_one_reader
        if has_own_head:  # The chunks of the other heads must go on sharing their weights.
            operands = [x.view_as(x) for x in operands]  # a hook on these misses earlier uses
        first = [x.requires_grad for x in operands].index(True)
        operands[first] = identity(operands[first].view_as(operands[first]))
        rows, *weights = operands
        head = self._replace(hidden=with_local(self.hidden, rows), weights=tuple(weights))
        result = deferred_logits(head, lambda logits: logits)
        result.has_own_head = has_own_head
        return result

    def moved(self, axes: Axes, placement: Placement) -> Sharded:
        """Returns these logits in another layout. Only the hidden states move. Collective."""
        with torch.inference_mode(False), torch.enable_grad():
            hidden = redistribute(self.hidden, self.hidden.call, axes, placement)
            use = _on_shards(lambda y: y, self.hidden, hidden)
            return deferred_logits(self._replace(hidden=hidden), use)

    def laid_out_like(self, x: Tensor) -> Head:
        """Returns a head whose whole logits have their axes in memory in the same order as `x`."""
        if geometry.compact(x.shape, x.stride()) is None:
            return self
        axes = list(range(x.ndim))
        order = sorted(axes, key=x.stride, reverse=True)
        formula = self.formula.then(lambda y: y.permute(order).contiguous().movedim(axes, order))
        return self._replace(formula=formula)

    def filled(self) -> Sharded | None:
        """Returns these logits with zeros for skipped padding, or None if a step changes zeros."""
        hidden, weights, formula, _ = self
        if formula.of_zeros(self.tensors(), 2).any():  # the `log_softmax` of one class is 0
            return None
        if any(layer.has_bias for part in formula.parts for layer in part.layers()):
            return None
        with torch.inference_mode(False), torch.enable_grad():
            if formula.has_bias:
                # The bias becomes the weight of a further input, which is 0 in the padding.
                ((rows, weight, bias),) = formula.by_layer(self.tensors())
                hidden = with_local(hidden, F.pad(rows, (0, 1), value=1))
                weights = (torch.cat([weight, bias[:, None]], 1),)
                formula = Formula(formula.steps)
            hidden = filled(hidden)
            use = _on_shards(filled, self.hidden, hidden)
            return deferred_logits(Head(hidden, weights, formula, self.trace), use)


def with_local(x: Sharded, local: Tensor) -> Sharded:
    """Wraps `local` as the shard of a tensor that is split like `x`."""
    return from_local(x.call, local, x.axes, x.placement)


def head_of(logits: Sharded) -> Head:
    assert logits.head is not None, "the logits have been computed"
    return logits.head


def has_chunks(x: Sharded) -> bool:
    """Returns whether `x` is deferred logits on which `reduce` can run now."""
    return x.head is not None and x.head.formula.axis is None and not compat.in_checkpoint()


def deferred_dtype(op: Op, x: Tensor, weights: Sequence[Tensor]) -> torch.dtype | None:
    """Returns the type in which a linear layer on `x` computes, or None if it is not deferred."""
    return dtype_of_linear(x, weights) if _is_worth_deferring(op, x, weights[0]) else None


def dtype_of_linear(x: Tensor, weights: Sequence[Tensor]) -> torch.dtype | None:
    """Likewise for a layer of any size."""
    if not _can_defer(x, weights):
        return None
    autocast = Autocast.current(x.device)
    types = {operand.dtype for operand in (x, *weights)}
    if autocast.enabled and types <= _AUTOCAST_TYPES:
        return autocast.dtype
    return x.dtype if len(types) == 1 else None


def _is_worth_deferring(op: Op, x: Tensor, weight: Tensor) -> bool:
    """Whether the layer looks like a head, and a shard of its logits outweighs a copy of it."""
    if op.call.result_is_added:  # the sum would compute it anyway
        return False
    classes, width = weight.shape
    if classes < sizes.WIDENING * width and classes != op.call.vocabulary:
        return False
    rows = math.prod(x.shape[:-1])
    copies = _shared_copies(op.call, weight)
    is_chunk = copies is not None and max(rows, width) < op.call.first_tokens
    if copies and is_chunk and copies.add_rows(weight, rows) * _LOSS_COPIES >= width:
        return rows * classes * x.itemsize > SMALL_BYTES
    shards = 1 if op.call.options.has_one_reader else op.call.group.size
    return rows >= width * shards and rows * classes * x.itemsize > SMALL_BYTES


def _shared_copies(call: SplitCall, weight: Tensor) -> WeightCopies | None:
    """Returns the copies that the chunks of a head share, if `weight` is of a head in a turn."""
    is_rehearsal = not isinstance(call, SplitCall)
    if is_rehearsal or not call.options.has_one_reader or len(weight) < sizes.VOCABULARY:
        return None
    return call.memo(WeightCopies, WeightCopies)


def _can_defer(x: Tensor, weights: Sequence[Tensor]) -> bool:
    """Whether the operands are ordinary and valid. Others must run, or raise their error, now."""
    weight, *biases = weights
    classes, width = weight.shape
    if x.device.type not in head_chunks.CHUNK_ELEMENTS or x.shape[-1] != width:
        return False
    if compat.in_checkpoint():
        return False
    for operand in weights:
        if type(operand) not in (*compat.PLAIN, nn.Parameter) or operand.layout != torch.strided:
            return False
    return all(bias.shape == (classes,) for bias in biases) and x.is_floating_point()


def defer(hidden: Sharded, weights: Sequence[Tensor]) -> Sharded:
    """Returns `F.linear(hidden, *weights)` as deferred logits. `hidden` must be a copy."""
    shared = _shared_copies(hidden.call, weights[0])
    dtype = hidden.dtype
    copies = tuple(shared.copy(x, dtype) if shared else x.to(dtype, copy=True) for x in weights)
    return deferred_logits(Head(hidden, copies, Formula(has_bias=len(weights) > 1)))


def deferred_logits(head: Head, use: Use | None = None) -> Sharded:
    """Wraps `head`. If it has the trace of other logits, `use` makes the new ones from those."""
    inputs = head.tensors()
    template = head_chunks.stand_in(head.formula, inputs)
    trace = None
    if template.requires_grad:
        anchor = head_chunks.stand_in(head.formula, inputs)
        trace = Trace(head.hidden.call, anchor, head.trace, use)
        trace.node.kept = None  # or a loss would keep the inputs after its backward pass
        template = trace.follow(template)
    logits = with_local(head.hidden, template)
    logits.template = vars(logits).pop("local")  # so that the next read of `local` computes it
    logits.head = head._replace(trace=trace)
    logits.logits_trace = trace
    return logits


def _on_shards(function: Transform, source: Sharded, target: Tensor) -> Use:
    """Turns a `function` of sharded logits into one from their local tensor to the result's.

    The logits are split like `source`, and the result like `target`. Neither is kept alive.
    """
    call = source.call
    before = source.axes, source.placement
    after = (target.axes, target.placement) if is_split(target) else REPLICATED

    def use(local: Tensor) -> Tensor:
        result: Tensor = to_local(function(from_local(call, local, *before)), *after)
        return result

    return use


def observe(x: Sharded) -> Tensor:
    """Returns a tensor that gets the gradient from all uses of the logits `x`, even past ones."""
    trace = x.logits_trace
    assert trace is not None and x.template is not None
    if trace.is_bypassed:
        raise UnsupportedError(
            "these logits have been combined with others without being computed, so autograd has "
            "no gradient for them; call logits.retain_grad() first, before any other use"
        )
    # The trace has dropped the inputs of the head, but the stand-in behind the template has them.
    switch: Any = x.template.grad_fn
    stand_in, _ = switch.next_functions[0]
    inputs = stand_in.kept
    formula = trace.node.formula
    trace.node.kept = inputs
    trace.compute = lambda: formula.compute(inputs)
    return trace.anchor


def apply(op: Op, x: Sharded) -> Any:
    """Runs an operator whose first argument `x` is deferred logits, without computing them.

    Returns `NotImplemented` if the operator needs their values.
    """
    if compat.in_checkpoint() or "out" in op.kwargs:
        return NotImplemented
    head = head_of(x)
    if op.name == "detach":
        return head.detached()
    if op.name == "argmax" and op.get(1, "dim") in (-1, x.ndim - 1) and has_chunks(x):
        keepdim = op.get(2, "keepdim", False)
        return reduce(x, lambda chunk: chunk.argmax(-1, keepdim))
    if not torch.is_grad_enabled():
        head = head_of(head.detached())
    if op.name in _POINTWISE and len(op.tensors()) == 1:
        return _append_step(op, x, head)
    if op.name == "log_softmax" and op.get(1, "dim") in (-1, x.ndim - 1):
        dtype = op.run(x.template.new_empty([0] * x.ndim)).dtype  # autocast has a say
        step = _Step(torch.log_softmax, (-1, dtype), {})
        return _result(op, x, head._replace(formula=head.formula.then(step)))
    hidden = _rearranged_rows(op, x, head.hidden) if has_chunks(x) else None
    if hidden is None:
        return NotImplemented
    return _result(op, x, head._replace(hidden=hidden))


def _append_step(op: Op, x: Sharded, head: Head) -> object:
    """Defers a pointwise operator too. A run on an empty tensor shows what it does."""
    assert x.template is not None
    probe = x.template.new_empty(0)
    result = op.run(probe)
    if result.device != probe.device or "memory_format" in op.kwargs:
        return NotImplemented
    if result is probe and op.name != "contiguous":  # a conversion to the type that it has
        return x
    return _result(op, x, head._replace(formula=head.formula.then(_as_function(op))))


def _rearranged_rows(op: Op, x: Sharded, hidden: Sharded) -> Any:
    """Applies a reshape, a transposition or an index to `hidden` in place of the logits `x`.

    Returns None for other operators, and for one that touches the axis of the classes.
    """
    if op.name == "__getitem__":
        index = op.args[1]
        return hidden[index] if _keeps_classes(x, index) else None
    if op.name in _TRANSPOSITIONS:
        probe = torch.empty([1] * (x.ndim - 1) + [0], device="meta")
        return op.run(hidden) if op.run(probe).shape == probe.shape else None
    shape = shape_after_reshape(op)
    if shape is None or shape[-1:] != x.shape[-1:]:
        return None
    return hidden.reshape(*shape[:-1], hidden.shape[-1])


def shape_after_reshape(op: Op) -> Sequence[int] | None:
    """Returns the shape of the result, if `op` is a valid reshape."""
    if op.name not in _RESHAPES or torch.dtype in map(type, (*op.args, *op.kwargs.values())):
        return None
    results = geometry.results(op.func, op.args, op.kwargs)
    return results[0].shape if results else None


def _keeps_classes(x: Sharded, index: object) -> bool:
    items = normalize_index(x, index)
    if not items:
        return False
    return type(items[-1]) is slice and items[-1] == slice(None)


@dataclasses.dataclass(frozen=True)
class _Step:
    """Holds an operator and its further arguments. Unlike closures, equal ones compare equal."""

    func: Transform
    rest: Sequence[object]
    kwargs: dict[str, object]

    def __call__(self, first: Tensor) -> Tensor:
        return self.func(first, *self.rest, **self.kwargs)


def mixes_classes(step: Transform) -> bool:
    """Returns whether this step of a formula needs all classes of a row."""
    return isinstance(step, _Step) and step.func is torch.log_softmax


def _as_function(op: Op) -> Transform:
    """Returns `op` as a function of its first argument, which it does not keep alive."""
    return _Step(op.func, op.args[1:], op.kwargs)


def _result(op: Op, x: Sharded, head: Head) -> Tensor:
    """Returns the result of `op` on `x`, which `head` describes.

    It is deferred if its rows are still split. Otherwise it is computed now.
    """
    x.misses_gradient |= torch.is_grad_enabled()
    function = _as_function(op)
    hidden = head.hidden
    if is_split(hidden) and hidden.ndim - 1 not in hidden.axes:
        return deferred_logits(head, _on_shards(function, x, hidden))
    whole = head.logits_of(full_tensor(hidden))
    if head.trace:
        return head.trace.follow(whole, _on_shards(function, x, whole))
    return whole


def reduce(x: Sharded, function: Transform, *others: Tensor) -> Sharded:
    """Runs `function` on chunks of rows of `x` and of `others`, which have a value for each row."""
    columns = [to_local(other, x.axes, x.placement).flatten() for other in others]
    head = head_of(x)
    result = head_chunks.run(head.formula, head.tensors(), function, columns)
    x.misses_gradient |= result.requires_grad
    if x.logits_trace:
        shape = result.shape

        def on_all_rows(logits: Tensor) -> Tensor:
            return function(logits.flatten(0, -2), *columns).view(shape)

        result = x.logits_trace.follow(result, on_all_rows)
    return with_local(x, result)
