"""Logits that are computed at their first use. Cross-entropy and `argmax` run on blocks of them.

Scaling, soft-capping, conversions and a selection of tokens give such logits again. Any other
operator reads `local`, which computes the part. That needs no communication.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from seqsync.torch import _compat
from seqsync.torch._sharded import geometry
from seqsync.torch._sharded.operators import Op
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.rules.indexing import items_of
from seqsync.torch._sharded.tensor import (
    Sharded,
    filled,
    from_local,
    full_tensor,
    is_split,
    redistribute,
    to_local,
)
from seqsync.torch._sharded.trace import Trace, Use

SMALL_BYTES = 256 << 10  # of logits that are computed at once, and gathered if they are an output
_BLOCK = {"cpu": 1 << 18, "cuda": 1 << 26}  # elements
_WIDE = 10  # times its width has a vocabulary at least; the layers of an MLP have less
_STEPS = """float double half bfloat16 to mul __mul__ __rmul__ div __truediv__ true_divide tanh
    contiguous""".split()
_RESHAPES = "view reshape flatten unflatten squeeze unsqueeze".split()

Transform = Callable[..., Tensor]


class Head(NamedTuple):
    """`steps` after a linear layer. The tensors are copies, so that an optimizer or FSDP may change
    or free the originals."""

    hidden: Sharded
    weights: tuple[Tensor, ...]  # with the bias, if there is one
    steps: tuple[Transform, ...] = ()
    trace: Trace | None = None

    def tensors(self) -> list[Tensor]:
        return [self.hidden.local, *self.weights]

    def finish(self, logits: Tensor) -> Tensor:
        return _apply(self.steps, logits)

    def logits_of(self, hidden: Tensor) -> Tensor:
        return self.finish(_linear(hidden, *self.weights))

    @_compat.unrecorded
    def compute(self) -> Tensor:
        """The part. A checkpoint would not repeat this, and so must not see what it saves."""
        hides = _compat.in_checkpoint()
        hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda x: x)
        with _compat.outside_transforms(), torch.inference_mode(False), torch.enable_grad():
            with hooks if hides else contextlib.nullcontext():
                part = self.finish(_linear(*self.tensors()))
                return self.trace.follow(part) if self.trace else part

    def detached(self) -> Sharded:
        x = self.hidden
        hidden = from_local(x.call, x.local.detach(), x.axes, x.placement)
        return _logits(Head(hidden, tuple(w.detach() for w in self.weights), self.steps))

    def moved(self, axes: Axes, placement: Placement) -> Sharded:
        with torch.inference_mode(False), torch.enable_grad():
            hidden = redistribute(self.hidden, self.hidden.call, axes, placement)
            return _logits(self._replace(hidden=hidden), _use(self.hidden, lambda y: y, hidden))

    def filled(self) -> Sharded | None:
        """These logits with zeros for skipped padding, unless a step changes zeros."""
        x, weights = self.hidden, self.weights
        if self.finish(weights[0].new_zeros(1, 1)).any():
            return None
        with torch.inference_mode(False), torch.enable_grad():
            if len(weights) > 1:  # the bias becomes the weight of an input that is 0 in the padding
                x = from_local(x.call, F.pad(x.local, (0, 1), value=1), x.axes, x.placement)
                weights = (torch.cat([weights[0], weights[1][:, None]], 1),)
            x = filled(x)
            return _logits(Head(x, weights, self.steps, self.trace), _use(self.hidden, filled, x))


def _apply(steps: Sequence[Transform], logits: Tensor) -> Tensor:
    return functools.reduce(lambda y, step: step(y), steps, logits)


def _linear(hidden: Tensor, *weights: Tensor) -> Tensor:
    with torch.autocast(hidden.device.type, enabled=False):
        return F.linear(hidden, *weights)


def _autocast(kind: str) -> tuple[str, torch.dtype, bool]:
    return kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)


def compute_type(op: Op, x: Tensor, weights: Sequence[Tensor]) -> torch.dtype | None:
    """That of a linear layer which looks like a head, if its logits outweigh copies of it."""
    (classes, width), rows = weights[0].shape, x.shape[:-1].numel()
    if classes < _WIDE * width and classes != op.call.vocabulary:
        return None
    if rows < width * op.call.group.size or rows * classes * x.itemsize <= SMALL_BYTES:
        return None
    if x.device.type not in _BLOCK or x.shape[-1] != width or _compat.in_checkpoint():
        return None
    if any(type(w) not in (Tensor, nn.Parameter) or w.layout != torch.strided for w in weights):
        return None
    _, narrow, is_autocast = _autocast(x.device.type)
    types = {y.dtype for y in (x, *weights)}
    if is_autocast and types <= {torch.float32, torch.bfloat16, torch.float16}:
        types = {narrow}
    fits = all(w.shape == (classes,) for w in weights[1:]) and x.is_floating_point()
    return types.pop() if fits and len(types) == 1 else None


def defer(hidden: Sharded, weights: Sequence[Tensor]) -> Sharded:
    return _logits(Head(hidden, tuple(w.to(hidden.dtype, copy=True) for w in weights)))


def _logits(head: Head, use: Use | None = None) -> Sharded:
    """If `head` has the trace of other logits, `use` makes these from them."""
    x, tensors, trace = head.hidden, head.tensors(), None
    template = _blocks(head, None, (), *tensors)
    if template.requires_grad:
        trace = Trace(x.call, _blocks(head, None, (), *tensors), head.trace, use)
        trace.node.kept = None  # or a loss would keep them after its backward pass
        template = trace.follow(template)
    logits = from_local(x.call, template, x.axes, x.placement)
    logits.head, logits.template = head._replace(trace=trace), vars(logits).pop("local")
    logits.trace = trace
    return logits


def _use(source: Sharded, function: Transform, target: Tensor) -> Use:
    """`function` on logits that are split like `source`. Its result is split like `target`."""
    call, before = source.call, (source.axes, source.placement)
    after = (target.axes, target.placement) if is_split(target) else ((), None)
    return lambda part: to_local(function(from_local(call, part, *before)), *after)


def observe(x: Sharded) -> Tensor:
    """A tensor that gets the gradient from all uses of the logits `x`, also the earlier ones."""
    trace: Trace = x.trace
    tensors, finish = x.template.grad_fn.next_functions[0][0].kept, trace.node.finish
    trace.node.kept = tensors
    trace.compute = lambda: finish(_linear(*tensors))
    return trace.anchor


def apply(op: Op, x: Sharded) -> Any:
    """An operator whose first argument `x` has not been computed."""
    head, func, rest, kwargs = x.head, op.func, op.args[1:], op.kwargs
    if _compat.in_checkpoint() or "out" in kwargs:
        return NotImplemented
    if op.name == "detach":
        return head.detached()
    if op.name == "argmax" and op.get(1, "dim") in (-1, x.ndim - 1):
        keep = op.get(2, "keepdim", False)
        return reduce(x, lambda block: block.argmax(-1, keep))
    if not torch.is_grad_enabled():
        head = head.detached().head
    if op.name in _STEPS and len(op.tensors()) == 1:
        probe = x.template.new_empty(0)
        if (result := op.run(probe)).device != probe.device or "memory_format" in kwargs:
            return NotImplemented
        if result is probe and op.name != "contiguous":
            return x
        head = head._replace(steps=(*head.steps, lambda y: func(y, *rest, **kwargs)))
    elif op.name in _RESHAPES and (found := geometry.results(func, op.args, kwargs)):
        if found[0].shape[-1:] != x.shape[-1:] or torch.dtype in map(
            type, (*rest, *kwargs.values())
        ):
            return NotImplemented
        head = head._replace(
            hidden=head.hidden.reshape(*found[0].shape[:-1], head.hidden.shape[-1])
        )
    elif op.name == "__getitem__" and _keeps_classes(x, rest[0]):
        head = head._replace(hidden=head.hidden[rest[0]])
    else:
        return NotImplemented
    x.misses_gradient |= torch.is_grad_enabled()

    def repeat(y: Tensor) -> Any:
        return func(y, *rest, **kwargs)

    if is_split(head.hidden) and head.hidden.ndim - 1 not in head.hidden.axes:
        return _logits(head, _use(x, repeat, head.hidden))
    whole = head.logits_of(full_tensor(head.hidden))
    return head.trace.follow(whole, _use(x, repeat, whole)) if head.trace else whole


def _keeps_classes(x: Sharded, index: Any) -> bool:
    items = items_of(x, index)
    return bool(items and type(items[-1]) is slice and items[-1] == slice(None))


def reduce(x: Sharded, function: Transform, *others: Tensor) -> Sharded:
    """`function` on blocks of rows of `x`, and of `others`, which have one value for each row."""
    columns = [to_local(y, x.axes, x.placement).flatten() for y in others]
    result = _blocks(x.head, function, columns, *x.head.tensors())
    x.misses_gradient |= result.requires_grad
    if x.trace:
        shape = result.shape
        result = x.trace.follow(result, lambda y: function(y.flatten(0, -2), *columns).view(shape))
    return from_local(x.call, result, x.axes, x.placement)


def _ranges(hidden: Tensor, weight: Tensor) -> list[slice]:
    """Each block adds to the whole gradient of the weight, so it cannot be much smaller."""
    rows = max(weight.shape[1] // 4, _BLOCK[hidden.device.type] // len(weight), 1)
    rows = min(rows, max(len(hidden) // 4, 1))
    return [slice(first, first + rows) for first in range(0, max(len(hidden), 1), rows)]


class _Blocks(torch.autograd.Function):
    """The backward pass computes each block again. Without a `function`, the result stands for the
    logits themselves, and has no values."""

    @staticmethod
    def forward(
        ctx: Any, head: Head, function: Transform | None, columns: Any, *tensors: Tensor
    ) -> Any:
        (hidden, *weights), finish = tensors, functools.partial(_apply, head.steps)
        ctx.set_materialize_grads(False)
        ctx.autocast = _autocast(hidden.device.type)
        ctx.finish, ctx.last, ctx.count = finish, function, len(tensors)
        if function is None:  # hooks such as `save_on_cpu` would copy them
            ctx.kept, shape = tensors, (*hidden.shape[:-1], len(weights[0]))
            return finish(hidden.new_empty(0)).new_empty_strided(shape, [0] * len(shape))
        ctx.save_for_backward(*tensors, *columns)
        rows = hidden.flatten(0, -2)
        results = [
            function(finish(_linear(rows[block], *weights)), *(y[block] for y in columns))
            for block in _ranges(rows, weights[0])
        ]
        return torch.cat(results).view(*hidden.shape[:-1], *results[0].shape[1:])

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> Any:
        if grad is None:
            return (None,) * (3 + ctx.count)
        saved = ctx.saved_tensors if ctx.last else ctx.kept
        (hidden, *weights), columns = saved[: ctx.count], saved[ctx.count :]
        rows, grad = hidden.flatten(0, -2), grad.flatten(0, hidden.ndim - 2)
        wide, needs = torch.promote_types(rows.dtype, torch.float32), ctx.needs_input_grad[3:]

        def from_logits(logits: Tensor, block: slice) -> Any:
            with torch.enable_grad(), torch.autocast(*ctx.autocast):
                y = ctx.finish(logits)
                return ctx.last(y, *(each[block] for each in columns)) if ctx.last else y

        if torch.is_grad_enabled():  # a second derivative needs the graph of all blocks
            y = from_logits(_linear(rows, *weights), slice(None))
            wanted = [x for x, is_needed in zip(saved, needs, strict=False) if is_needed]
            grads = iter(torch.autograd.grad(y, wanted, grad, create_graph=True))
            return None, None, None, *(next(grads) if is_needed else None for is_needed in needs)
        to_rows = torch.empty_like(rows) if needs[0] else None
        to_weight, to_bias = (
            torch.zeros_like(weights[i], dtype=wide) if any(needs[i + 1 : i + 2]) else None
            for i in range(2)
        )
        for block in _ranges(rows, weights[0]):
            logits = _linear(rows[block], *weights).requires_grad_()
            y = from_logits(logits, block)
            with torch.autocast(rows.device.type, enabled=False):
                (each,) = torch.autograd.grad(y, logits, grad[block])
                if to_rows is not None:
                    torch.mm(each, weights[0], out=to_rows[block])
                if to_weight is not None and each.dtype == wide:
                    to_weight.addmm_(each.T, rows[block])
                elif to_weight is not None:
                    to_weight += each.T @ rows[block]
                if to_bias is not None:
                    to_bias += each.sum(0, dtype=wide)
        to_hidden = None if to_rows is None else to_rows.view(hidden.shape)
        return None, None, None, *(to_hidden, to_weight, to_bias)[: ctx.count]


_blocks: Callable[..., Tensor] = _compat.raw_apply(_Blocks)
