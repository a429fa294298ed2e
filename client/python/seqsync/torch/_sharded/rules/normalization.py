"""Group, instance and batch norm of a shard, with statistics over all ranks.

Like PyTorch's kernels, it keeps only the input and the statistics for the backward pass, and
rounds each result once. It computes in float32 or wider, a few channels at a time, so that a large
bfloat16 shard never has a float32 copy.

A shard is [samples, channels, ...] with all channels. Statistics are [samples or 1, channels, 1...]
and so broadcast to it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._internals.compat import raw_apply
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._transport.memory import upcast

# Each block costs kernel launches, so there are few, and a small shard has only one.
_BLOCKS_MAX = 8
_BLOCK_ELEMENTS = 1 << 18


class Statistics(NamedTuple):
    mean: Tensor
    variance: Tensor  # biased


class Normalization(NamedTuple):
    call: SplitCall
    dims: list[int]  # that the statistics reduce; they include the split axes
    group_size: int  # adjacent channels that share their statistics
    elements: int  # behind each statistic, on all ranks together
    eps: float
    dtype: torch.dtype  # of the result

    def __call__(
        self, x: Tensor, weight: Tensor | None, bias: Tensor | None
    ) -> tuple[Tensor, Statistics]:
        """Returns the normalized shard, and statistics without a gradient. Collective."""
        statistics = self.statistics(x.detach())
        scale = _per_channel(weight, x, default=1)
        shift = _per_channel(bias, x, default=0)
        return raw_apply(_Normalize)(x, scale, shift, *statistics, self), statistics

    def statistics(self, x: Tensor) -> Statistics:
        """Takes two passes, which avoids cancellation. Collective."""
        mean = self.average(self.local_sum(lambda x: x, x))
        squares = self.local_sum(lambda x, mean: (x - mean).square(), x, mean)
        return Statistics(mean, self.average(squares))

    def local_sum(self, term: Callable[..., Tensor], *operands: Tensor) -> Tensor:
        """Returns the sum of `term(*operands)` over this rank's part of `dims`."""
        sums = [term(*block).sum(self.dims, keepdim=True) for _, block in _blocks(operands)]
        return torch.cat(sums, 1)

    def average(self, local_sums: Tensor) -> Tensor:
        """Returns for each channel the mean over its group and all ranks. Collective."""
        by_group = local_sums.unflatten(1, (-1, self.group_size)).sum(2)
        means = moves.add_up(self.call, by_group) / self.elements
        return means.repeat_interleave(self.group_size, 1)


def _per_channel(values: Tensor | None, x: Tensor, default: float) -> Tensor:
    if values is None:
        values = x.new_full((x.shape[1],), default)
    spatial = (1,) * (x.ndim - 2)
    return values.view(1, -1, *spatial)


def _blocks(operands: tuple[Tensor, ...]) -> Iterator[tuple[slice, list[Tensor]]]:
    """Yields ranges of channels, each with the upcast operands. The first operand is a shard."""
    shard = operands[0]
    count = min(1 + shard.numel() // _BLOCK_ELEMENTS, _BLOCKS_MAX)
    width = math.ceil(shard.shape[1] / count)
    for first in range(0, shard.shape[1], width):
        channels = slice(first, first + width)
        yield channels, [upcast(x[:, channels]) for x in operands]


def _pointwise(function: Callable[..., Tensor], dtype: torch.dtype, *operands: Tensor) -> Tensor:
    result = torch.empty_like(operands[0], dtype=dtype)
    for channels, block in _blocks(operands):
        result[:, channels] = function(*block)
    return result


def _output(x: Tensor, mean: Tensor, gain: Tensor, bias: Tensor) -> Tensor:
    return torch.addcmul(bias, x - mean, gain)


def _input_gradient(
    grad: Tensor, x: Tensor, mean: Tensor, gain: Tensor, slope: Tensor, offset: Tensor
) -> Tensor:
    through_statistics = torch.addcmul(offset, x - mean, slope)
    return torch.addcmul(through_statistics, grad, gain)


class _Normalize(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor,
        bias: Tensor,
        mean: Tensor,
        variance: Tensor,
        norm: Normalization,
    ) -> Tensor:
        ctx.norm = norm
        ctx.save_for_backward(x, weight, mean, variance)
        gain = weight * (variance + norm.eps).rsqrt()
        return _pointwise(_output, norm.dtype, x, mean, gain, bias)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        norm: Normalization = ctx.norm
        norm.call.enter_backward()
        x, weight, mean, variance = ctx.saved_tensors
        if torch.is_grad_enabled():  # a second derivative also flows through the statistics
            mean, variance = norm.statistics(x)
        rstd = (variance + norm.eps).rsqrt()

        # These two are for each sample. Autograd sums them to the shape of the parameters.
        grad_bias = norm.local_sum(lambda grad: grad, grad)
        grad_weight = rstd * norm.local_sum(lambda grad, x, mean: grad * (x - mean), grad, x, mean)

        grad_x = None
        if ctx.needs_input_grad[0]:
            averages = norm.average(torch.cat([grad_bias, grad_weight]) * weight)
            through_mean, through_variance = averages.chunk(2)
            offset = -rstd * through_mean
            slope = -rstd.square() * through_variance
            gain = weight * rstd
            grad_x = _pointwise(_input_gradient, x.dtype, grad, x, mean, gain, slope, offset)
        return grad_x, grad_weight, grad_bias, None, None, None
