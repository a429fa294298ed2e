"""The entry for float8 training of torchao.

Its function casts both operands of three products. Each scale follows from the largest magnitude of
a row, a column or the whole tensor, and the last two span the tokens of all ranks. So each rank
appends rows to its shards, from which torchao takes the scales of one process:

    input                gradient of the result
    this rank's tokens   this rank's tokens
    column maxima        zeros
    zeros                column maxima
    zeros                zeros                    up to a multiple of 16 rows, as GPUs require

An appended row is zero on one side, so it adds nothing to the gradient of the weight.
"""

from __future__ import annotations

import functools
import math
import types
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd import Function
from torch.autograd.function import once_differentiable

from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.kernels.low_precision import all_tokens
from seqsync.torch._sharded.kernels.pattern import Declined, KernelCall, Mismatch
from seqsync.torch._sharded.kernels.run import wrap_results
from seqsync.torch._sharded.kernels.split import local_part
from seqsync.torch._sharded.kernels.table import entry
from seqsync.torch._sharded.tensor import Sharded

_ALIGNMENT = 16
_INPUT_ROW = 0  # of the appended ones
_GRADIENT_ROW = 1


class _Product(NamedTuple):
    """One call of torchao's function, without its tensors."""

    call: SplitCall
    function: Any
    options: tuple[object, ...]
    reduces_in_forward: bool
    reduces_in_backward: bool


class _LibraryContext:
    """Takes the place of autograd's context in torchao's methods, and keeps no tensor.

    Several layers often have one input, and each would otherwise save its own extended copy.
    """

    saved_tensors: tuple[Tensor, ...] = ()

    def save_for_backward(self, *tensors: Tensor) -> None:
        pass


class _OnShard(Function):
    """Runs both methods of torchao's function on this rank's tokens and the appended rows."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, product: _Product) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.product = product
        ctx.library = _LibraryContext()
        rows = x.flatten(0, -2)
        maxima = None
        if product.reduces_in_forward:
            maxima = all_tokens.max_over_ranks(product.call, _column_maxima(rows))
        extended = _extended(rows, maxima, _INPUT_ROW)
        y: Tensor = product.function.forward(ctx.library, extended, weight, *product.options)
        return y[: len(rows)].view(*x.shape[:-1], -1).detach()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        x, weight = ctx.saved_tensors
        product: _Product = ctx.product
        call = product.call
        rows = x.flatten(0, -2)
        # A shard has `ranks` times the gradient of one process, which would round differently.
        ranks = call.group.size
        grad_rows = grad.flatten(0, -2) / ranks

        maxima = grad_maxima = None
        if product.reduces_in_backward:
            call.enter_backward()
            local = torch.cat([_column_maxima(rows), _column_maxima(grad_rows)])
            both = all_tokens.max_over_ranks(call, local)
            maxima, grad_maxima = both.split([x.shape[-1], grad.shape[-1]])
        grad_rows = _extended(grad_rows, grad_maxima, _GRADIENT_ROW)
        ctx.library.saved_tensors = _extended(rows, maxima, _INPUT_ROW), weight
        try:
            grad_x, grad_weight, *_ = product.function.backward(ctx.library, grad_rows)
        finally:
            ctx.library.saved_tensors = ()
        return grad_x[: len(rows)].mul_(ranks).view(x.shape), grad_weight.mul_(ranks), None


def _column_maxima(rows: Tensor) -> Tensor:
    return rows.abs().amax(0).float()


def _extended(rows: Tensor, maxima: Tensor | None, position: int) -> Tensor:
    """Appends rows of zeros, of which the one at `position` has the `maxima`."""
    needed = len(rows) + _GRADIENT_ROW + 1
    total = math.ceil(needed / _ALIGNMENT) * _ALIGNMENT
    appended = rows.new_zeros(total - len(rows), rows.shape[1])
    if maxima is not None:
        appended[position] = maxima
    return torch.cat([rows, appended])


def _granularity(cast: Any) -> str | None:
    """Returns "tensorwise" or "axiswise", and None for an operand that is not cast."""
    if cast.scaling_type.value == "disabled":
        return None
    scaling = cast.scaling_type.value, cast.scaling_granularity.value
    if scaling not in (("dynamic", "tensorwise"), ("dynamic", "axiswise")):
        raise Mismatch(f"its rule does not know {' '.join(scaling)} scaling")
    return str(cast.scaling_granularity.value)


def _describe(kernel: KernelCall) -> _Product:
    """The product for the weight's gradient scales by columns, and the other two by rows."""
    options = kernel.require("linear_mm_config", "config")
    config = options["config"]
    of_input = _granularity(config.cast_config_input)
    of_gradient = _granularity(config.cast_config_grad_output)
    for_weight = [
        _granularity(config.cast_config_input_for_grad_weight),
        _granularity(config.cast_config_grad_output_for_grad_weight),
    ]
    return _Product(
        kernel.op.call,
        kernel.function,
        tuple(options.values()),
        reduces_in_forward=of_input == "tensorwise",
        reduces_in_backward=of_gradient == "tensorwise" or any(for_weight),
    )


@functools.lru_cache(64)
@compat.unrecorded
def _why_unknown(function: Any, options: tuple[object, ...], dtype: torch.dtype) -> str | None:
    """Follows both methods of torchao's function, as `_OnShard` calls them."""
    x, weight, grad = torch.empty(3, 1024, 1024, dtype=dtype, device="meta")

    def run() -> None:
        saved: list[Tensor] = []
        ctx = types.SimpleNamespace(save_for_backward=lambda *tensors: saved.extend(tensors))
        function.forward(ctx, x, weight, *options)
        if list(map(id, saved)) != [id(x), id(weight)]:
            raise Mismatch("it saves other tensors")
        ctx.saved_tensors = saved
        function.backward(ctx, grad)

    return all_tokens.why_not_by_maxima(run, x.shape)


def _matmul(kernel: KernelCall) -> object:
    x = kernel.first.tensor
    if type(x) not in (Sharded, *compat.PLAIN):
        raise Declined(f"its input is a {type(x).__name__}")
    product = _describe(kernel)
    if not all_tokens.is_tested("torchao"):
        if reason := _why_unknown(product.function, product.options, x.dtype):
            raise Mismatch(reason)
    has_maxima = product.reduces_in_forward or product.reduces_in_backward
    split = all_tokens.split_tokens(kernel, with_padding=has_maxima)

    op = kernel.op
    local, weight = (local_part(op.call, operand, split) for operand in kernel.operands.values())
    op.flops = 2 * x.numel() * weight.shape[-1]
    with entered(None):
        y = compat.raw_apply(_OnShard)(local, weight, product)
    return wrap_results(kernel, split, y)


entry(
    "float8_linear.matmul_with_hp_or_float8_args",
    "input_hp:...* weight_hp_t:** -> ...* | linear_mm_config config",
    _matmul,
)
