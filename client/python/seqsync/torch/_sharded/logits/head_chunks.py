"""Runs a language model's head and a function of its logits on one chunk of rows at a time.

    torch.cat([loss(F.linear(hidden[chunk], weight), labels[chunk]) for chunk in chunks])

This is the forward pass. It saves no logits, and the backward pass computes each chunk again, so
only one chunk of logits exists at any time. `head.py` decides when this happens.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat

CHUNK_ELEMENTS = {"cpu": 1 << 18, "cuda": 1 << 26}  # by the type of the device

Transform = Callable[..., Tensor]


class Autocast(NamedTuple):
    """The state of autocast, for code that runs again in the backward pass."""

    device_type: str
    dtype: torch.dtype
    enabled: bool

    @staticmethod
    def current(device: torch.device) -> Autocast:
        kind = device.type
        return Autocast(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind))

    def restored(self) -> torch.autocast:
        return torch.autocast(self.device_type, self.dtype, self.enabled)


def linear(hidden: Tensor, *weights: Tensor) -> Tensor:
    """Runs the linear layer. Its operands already have the type that autocast chose for it."""
    with torch.autocast(hidden.device.type, enabled=False):
        return compat.linear(hidden, *weights)


def apply_steps(steps: Sequence[Transform], logits: Tensor) -> Tensor:
    for step in steps:
        logits = step(logits)
    return logits


def stand_in(steps: Sequence[Transform], inputs: Sequence[Tensor]) -> Tensor:
    """Returns a tensor with the shape, the type and the gradient of the logits, but no values.

    `inputs` are the operands of the linear layer. The result's `grad_fn` has them as `kept`.
    """
    return _apply(steps, None, (), *inputs)


def run(
    steps: Sequence[Transform],
    inputs: Sequence[Tensor],
    function: Transform,
    columns: Sequence[Tensor],
) -> Tensor:
    """Returns `function(logits, *columns)`. A column has one value for each row, as labels do."""
    return _apply(steps, function, columns, *inputs)


def _chunks_of(rows: Tensor, weight: Tensor) -> list[slice]:
    """Returns the range of rows of each chunk. A rank without rows has one empty chunk."""
    classes, width = weight.shape
    # Each chunk adds to the whole gradient of the weight, so it cannot be much smaller than that.
    size = max(width // 4, CHUNK_ELEMENTS[rows.device.type] // classes, 1)
    size = min(size, max(len(rows) // 4, 1))
    return [slice(first, first + size) for first in range(0, max(len(rows), 1), size)]


class _Chunks(torch.autograd.Function):
    """Implements `run` and, without a `function`, `stand_in`."""

    @staticmethod
    def forward(
        ctx: Any,
        steps: Sequence[Transform],
        function: Transform | None,
        columns: Sequence[Tensor],
        *inputs: Tensor,
    ) -> Tensor:
        hidden, *weights = inputs
        finish = functools.partial(apply_steps, steps)
        ctx.set_materialize_grads(False)
        ctx.autocast = Autocast.current(hidden.device)
        ctx.finish = finish
        ctx.reduce = function
        if function is None:
            ctx.kept = inputs  # if they were saved, hooks such as `save_on_cpu` would copy them
            shape = (*hidden.shape[:-1], len(weights[0]))
            return finish(hidden.new_empty(0)).new_empty_strided(shape, [0] * len(shape))
        ctx.save_for_backward(*inputs, *columns)
        rows = hidden.flatten(0, -2)
        results = []
        for chunk in _chunks_of(rows, weights[0]):
            others = [column[chunk] for column in columns]
            results.append(function(finish(linear(rows[chunk], *weights)), *others))
        return torch.cat(results).view(*hidden.shape[:-1], *results[0].shape[1:])

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None:
            return (None,) * len(ctx.needs_input_grad)
        _, _, _, *needs_grad = ctx.needs_input_grad
        saved = ctx.saved_tensors if ctx.reduce else ctx.kept
        inputs = saved[: len(needs_grad)]
        columns = saved[len(needs_grad) :]

        def from_logits(logits: Tensor, chunk: slice) -> Tensor:
            with torch.enable_grad(), ctx.autocast.restored():
                result: Tensor = ctx.finish(logits)
                if ctx.reduce:
                    result = ctx.reduce(result, *(column[chunk] for column in columns))
                return result

        differentiate = _gradients_with_graph if torch.is_grad_enabled() else _gradients_by_chunk
        return None, None, None, *differentiate(from_logits, inputs, needs_grad, grad)


def _gradients_with_graph(
    from_logits: Callable[[Tensor, slice], Tensor],
    inputs: Sequence[Tensor],
    needs_grad: Sequence[bool],
    grad: Tensor,
) -> list[Tensor | None]:
    """Differentiates all rows at once, since a second derivative needs the graph of all chunks."""
    hidden, *weights = inputs
    rows = hidden.flatten(0, -2)
    grad = grad.flatten(0, hidden.ndim - 2)
    result = from_logits(linear(rows, *weights), slice(None))
    wanted = [x for x, is_needed in zip(inputs, needs_grad, strict=True) if is_needed]
    grads = iter(torch.autograd.grad(result, wanted, grad, create_graph=True))
    return [next(grads) if is_needed else None for is_needed in needs_grad]


def _gradients_by_chunk(
    from_logits: Callable[[Tensor, slice], Tensor],
    inputs: Sequence[Tensor],
    needs_grad: Sequence[bool],
    grad: Tensor,
) -> list[Tensor | None]:
    """Returns the gradients of `inputs`. Sums over the chunks have at least float32."""
    hidden, *weights = inputs
    hidden_needs_grad, *weights_need_grad = needs_grad
    rows = hidden.flatten(0, -2)
    grad = grad.flatten(0, hidden.ndim - 2)
    sum_type = torch.promote_types(rows.dtype, torch.float32)
    grad_rows = torch.empty_like(rows) if hidden_needs_grad else None
    grad_weights = [
        torch.zeros_like(weight, dtype=sum_type) if is_needed else None
        for weight, is_needed in zip(weights, weights_need_grad, strict=True)
    ]
    for chunk in _chunks_of(rows, weights[0]):
        logits = linear(rows[chunk], *weights).requires_grad_()
        result = from_logits(logits, chunk)
        with torch.autocast(rows.device.type, enabled=False):
            (grad_logits,) = torch.autograd.grad(result, logits, grad[chunk])
            if grad_rows is not None:
                torch.mm(grad_logits, weights[0], out=grad_rows[chunk])
            _accumulate(grad_logits, rows[chunk], *grad_weights)
    grad_hidden = None if grad_rows is None else grad_rows.view(hidden.shape)
    return [grad_hidden, *grad_weights]


def _accumulate(
    grad_logits: Tensor, rows: Tensor, grad_weight: Tensor | None, grad_bias: Tensor | None = None
) -> None:
    """Adds the contribution of one chunk to `grad_weight` and `grad_bias`."""
    if grad_weight is not None:
        if grad_logits.dtype == grad_weight.dtype:
            grad_weight.addmm_(grad_logits.T, rows)
        else:
            grad_weight += grad_logits.T @ rows
    if grad_bias is not None:
        grad_bias += grad_logits.sum(0, dtype=grad_bias.dtype)


_apply: Callable[..., Tensor] = compat.raw_apply(_Chunks)
