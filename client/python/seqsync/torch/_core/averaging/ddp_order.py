"""Makes DDP launch its all-reduces after the collectives of a step's backward pass.

With the explicit API, a rank may skip a parameter that another rank uses:

    if is_image.any():                  # of this rank's tokens
        x = x + image_expert(x) * is_image

With `find_unused_parameters`, DDP then launches a bucket before an all-to-all of attention on one
rank and after it on the other, and NCCL may deadlock. But DDP launches its buckets in order. So it
is enough that one parameter of the first bucket gets its gradient only at the end of the step.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch._internals import compat

# In the order of the buckets, which DDP never changes while it looks for unused parameters.
_parameters: weakref.WeakKeyDictionary[nn.Module, list[Tensor]] = weakref.WeakKeyDictionary()


class _Anchor(torch.autograd.Function):
    """An empty tensor that depends on a parameter, and adds nothing to its gradient."""

    @staticmethod
    def forward(ctx: Any, parameter: Tensor) -> Tensor:
        return parameter.new_empty(0)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        return None


class _Attach(torch.autograd.Function):
    """Returns `x`, which then also depends on `anchor`."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, anchor: Tensor) -> Tensor:
        # Without a gradient on the GPU, autograd may run the anchor at once on its CPU thread.
        ctx.anchor_grad = anchor.detach()
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor]:
        return grads[0], ctx.anchor_grad


def delay_buckets() -> Callable[[Tensor], Tensor] | None:
    """Returns a function for the outputs of the step that begins now, if its DDP needs one."""
    ddp = compat.running_ddp()
    if ddp is None or not ddp.find_unused_parameters or ddp.static_graph:
        return None
    if ddp not in _parameters:
        _parameters[ddp] = compat.reduced_parameters(ddp)
    first = next((p for p in _parameters[ddp] if p.requires_grad), None)
    if first is None:
        return None
    # Autograd runs newer nodes first, so this one follows all those of the step.
    anchor = compat.raw_apply(_Anchor)(first)

    def attach(x: Tensor) -> Tensor:
        if x.requires_grad and compat.running_ddp() is not None:
            x = compat.raw_apply(_Attach)(x, anchor)
        return x

    return attach
