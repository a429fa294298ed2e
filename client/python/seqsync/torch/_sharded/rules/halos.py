"""Convolves a shard with its halos, without keeping the joined copy for the backward pass.

The operator before a convolution, such as ReLU, often keeps the shard already. So this keeps the
shard and the few rows of other ranks, and joins them again in the backward pass.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.torch._internals.compat import raw_apply
from seqsync.torch._sharded.semantics import foreign
from seqsync.torch._transport.layout import Route


class HaloConvolution(NamedTuple):
    func: Callable[..., Tensor]  # such as `F.conv1d`
    options: dict[str, Any]  # its arguments after the bias, with a number for each spatial axis
    route: Route
    axis: int

    def __call__(
        self, shard: Tensor, arrived: Tensor | None, weight: Tensor, bias: Tensor | None
    ) -> Tensor:
        joined = foreign.mark_covered(self.route.join(shard, arrived, self.axis))
        if not _saves_input_as_is(joined, weight):
            return self.func(joined, weight, bias, **self.options)
        result: Tensor = raw_apply(JoinAgain)(joined, weight, bias, shard, arrived, self)
        return result


def _saves_input_as_is(x: Tensor, weight: Tensor) -> bool:
    """Whether PyTorch would run its ordinary kernel on `x` itself, and not on a converted copy."""
    device = x.device.type
    if torch.is_autocast_enabled(device) and x.dtype != torch.get_autocast_dtype(device):
        return False
    return x.is_floating_point() and type(weight) in (Tensor, nn.Parameter)


class JoinAgain(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        joined: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        shard: Tensor,
        arrived: Tensor | None,
        conv: HaloConvolution,
    ) -> Tensor:
        ctx.conv = conv
        ctx.save_for_backward(shard, arrived, weight)
        return conv.func(joined, weight, bias, **conv.options)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        shard, arrived, weight = ctx.saved_tensors
        _, options, route, axis = ctx.conv
        gradients = torch.ops.aten.convolution_backward(
            grad,
            route.join(shard, arrived, axis),
            weight.to(shard.dtype),  # as autocast did
            bias_sizes=[grad.shape[1]],
            stride=options["stride"],
            padding=options["padding"],
            dilation=options["dilation"],
            transposed="output_padding" in options,
            output_padding=options.get("output_padding", [0]),
            groups=options.get("groups", 1),
            output_mask=ctx.needs_input_grad[:3],
        )
        # Some backends return gradients that were not asked for.
        wanted = zip(gradients, ctx.needs_input_grad, strict=False)
        return *(x if is_needed else None for x, is_needed in wanted), None, None, None
