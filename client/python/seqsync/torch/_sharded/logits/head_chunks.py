"""Runs a language model's head and a function of its logits on one chunk of rows at a time.

    torch.cat([loss(F.linear(hidden[chunk], weight), labels[chunk]) for chunk in chunks])

This is the forward pass. It saves no logits, and the backward pass computes each chunk again, so
only one chunk of logits exists at any time. `head.py` decides when this happens.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals import compat
from seqsync.torch._sharded.logits.formula import Formula, Transform, linear

CHUNK_ELEMENTS = {"cpu": 1 << 18, "cuda": 1 << 26}  # by the type of the device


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


def stand_in(formula: Formula, inputs: Sequence[Tensor]) -> Tensor:
    """Returns a tensor with the shape, the type and the gradient of the logits, but no values.

    `inputs` are the operands of the head. The result's `grad_fn` has them as `kept`.
    """
    return _apply(formula, None, (), *inputs)


def run(
    formula: Formula,
    inputs: Sequence[Tensor],
    function: Transform,
    columns: Sequence[Tensor],
) -> Tensor:
    """Returns `function(logits, *columns)`. A column has one value for each row, as labels do."""
    return _apply(formula, function, columns, *inputs)


def chunk_rows(rows: int, classes: int, width: int, device: torch.device) -> int:
    """Returns how many of so many `rows` a head computes at once."""
    # Each chunk adds to the whole gradient of the weight, so it cannot be much smaller than that.
    size = max(width // 4, CHUNK_ELEMENTS[device.type] // classes, 1)
    return min(size, max(rows // 4, width // 16, 1))


def _chunks_of(rows: Tensor, weight: Tensor) -> list[slice]:
    """Returns the range of rows of each chunk. A rank without rows has one empty chunk."""
    size = chunk_rows(len(rows), len(weight), weight.shape[1], rows.device)
    return [slice(first, first + size) for first in range(0, max(len(rows), 1), size)]


class Chunks(torch.autograd.Function):
    """Implements `run` and, without a `function`, `stand_in`."""

    @staticmethod
    def forward(
        ctx: Any,
        formula: Formula,
        function: Transform | None,
        columns: Sequence[Tensor],
        *inputs: Tensor,
    ) -> Tensor:
        hidden, *weights = inputs
        ctx.set_materialize_grads(False)
        ctx.autocast = Autocast.current(hidden.device)
        ctx.formula = formula
        ctx.reduce = function
        if function is None:
            ctx.kept = inputs  # if they were saved, hooks such as `save_on_cpu` would copy them
            shape = formula.shape(inputs)
            return formula.of_zeros(inputs, 0).new_empty_strided(shape, [0] * len(shape))
        ctx.save_for_backward(*inputs, *columns)
        rows = hidden.flatten(0, -2)
        results = []
        for chunk in _chunks_of(rows, weights[0]):
            others = [column[chunk] for column in columns]
            results.append(function(formula.compute([rows[chunk], *weights]), *others))
        return torch.cat(results).view(*hidden.shape[:-1], *results[0].shape[1:])

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None:
            return (None,) * len(ctx.needs_input_grad)
        _, _, _, *needs_grad = ctx.needs_input_grad
        saved = ctx.saved_tensors if ctx.reduce else ctx.kept
        inputs = saved[: len(needs_grad)]
        columns = saved[len(needs_grad) :]

        def finish(products: list[Tensor], chunk: slice) -> Tensor:
            with torch.enable_grad(), ctx.autocast.restored():
                result: Tensor = ctx.formula.finish(products)
                if ctx.reduce:
                    others = (column[chunk] for column in columns)
                    result = ctx.reduce(result.flatten(0, -2), *others)
                return result

        is_at_once = torch.is_grad_enabled() or ctx.formula.axis is not None
        differentiate = _gradients_at_once if is_at_once else _gradients_by_chunk
        return None, None, None, *differentiate(ctx.formula, finish, inputs, needs_grad, grad)


def _gradients_at_once(
    formula: Formula,
    finish: Callable[[list[Tensor], slice], Tensor],
    inputs: Sequence[Tensor],
    needs_grad: Sequence[bool],
    grad: Tensor,
) -> list[Tensor | None]:
    """Differentiates all rows at once, as a second derivative and stacked codebooks need."""
    create_graph = torch.is_grad_enabled()
    with torch.enable_grad():
        inputs = [x.view_as(x) for x in inputs]  # a weight may occur twice, or have hooks
        result = finish([linear(*layer) for layer in formula.by_layer(inputs)], slice(None))
    wanted = [x for x, is_needed in zip(inputs, needs_grad, strict=True) if is_needed]
    grad = grad.reshape(result.shape)
    grads = iter(torch.autograd.grad(result, wanted, grad, create_graph=create_graph))
    return [next(grads) if is_needed else None for is_needed in needs_grad]


def _gradients_by_chunk(
    formula: Formula,
    finish: Callable[[list[Tensor], slice], Tensor],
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
    grad_rows = torch.zeros_like(rows) if hidden_needs_grad else None
    grad_weights = [
        torch.zeros_like(weight, dtype=sum_type) if is_needed else None
        for weight, is_needed in zip(weights, weights_need_grad, strict=True)
    ]

    def add_chunk(chunk: slice) -> None:
        operands = list(formula.by_layer([rows[chunk], *weights]))
        products = [linear(*each).requires_grad_() for each in operands]
        grads = torch.autograd.grad(finish(products, chunk), products, grad[chunk])
        sums = iter(grad_weights)
        for layer, (x, *own), found in zip(formula.layers(), operands, grads, strict=True):
            if grad_rows is not None:
                layer.features(grad_rows[chunk], own[0]).copy_(found @ own[0])
            accumulate(found, x, *(next(sums) for _ in own))

    with torch.autocast(rows.device.type, enabled=False):
        for chunk in _chunks_of(rows, weights[0]):
            add_chunk(chunk)
    grad_hidden = None if grad_rows is None else grad_rows.view(hidden.shape)
    return [grad_hidden, *grad_weights]


def accumulate(
    grad_logits: Tensor, rows: Tensor, grad_weight: Tensor | None, grad_bias: Tensor | None = None
) -> None:
    """Adds the contribution of one chunk to `grad_weight` and `grad_bias`."""
    if grad_weight is not None:
        rows = rows.to(grad_logits.dtype)
        if grad_logits.dtype == grad_weight.dtype:
            grad_weight.addmm_(grad_logits.T, rows)
        else:
            grad_weight += grad_logits.T @ rows
    if grad_bias is not None:
        grad_bias += grad_logits.sum(0, dtype=grad_bias.dtype)


_apply: Callable[..., Tensor] = compat.raw_apply(Chunks)
