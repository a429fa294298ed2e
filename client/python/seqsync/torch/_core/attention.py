"""Attention across the ranks as an autograd function.

Autograd keeps K and V, as it does for PyTorch's own attention. Each pass publishes them to the
other ranks, where they stay only until later calls need the room. `no_grad` and activation
checkpointing therefore free them without a word from the caller.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._compat import unrecorded
from seqsync.torch._kernels import Kernel
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.base import Exchange
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.ranges import ranged

if TYPE_CHECKING:
    from seqsync.torch._core.step import Step


class Site(NamedTuple):
    """One attention call of a step."""

    step: Step
    layer: Layer
    number: int  # among the step's calls of `layer`
    kernel: Kernel
    options: Options

    def publish(self, planned: Layout, k: Tensor, v: Tensor) -> Exchange:
        keys = (x if self.layer.cross else self.step._layout.move(x, planned) for x in (k, v))
        return planned.group.transport.publish(self.layer, self.number, *keys)


class Attention(torch.autograd.Function):
    """Takes and returns shards of the site's step.

    Each pass runs under whichever plan the step's batch has then. Its layout rarely differs from
    that of the step, and the rows are moved if it does.
    """

    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(
        ctx: Any, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, site: Site
    ) -> Tensor:
        planned, own = site.step._resume(site.layer).layout, site.step._layout
        kv = site.publish(planned, k, v)
        results = site.kernel.forward(kv, site.options, own.move(q, planned), sinks)
        out, lse = (planned.move(x, own) for x in results)
        # As a saved tensor, the number is replaced by that of a checkpoint's recomputation.
        ctx.save_for_backward(q, k, v, sinks, out, lse, torch.tensor(kv.number, device="cpu"))
        ctx.site = site
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.site.step._check_backward()
        return *_Gradients.apply(ctx.site, *grads, *ctx.saved_tensors), None


class _Gradients(torch.autograd.Function):
    """The backward pass of `Attention`. With once_differentiable in its place, `autograd.grad`
    would take the second derivative for zero."""

    @staticmethod
    @ranged("attention")
    def forward(ctx: Any, site: Site, grad: Tensor, *saved: Tensor) -> tuple[Tensor | None, ...]:
        q, k, v, sinks, out, lse, number = saved
        planned, own = site.step._resume(site.layer).layout, site.step._layout
        transport = planned.group.transport
        # Releasing later calls first turns a rank that skips their backward pass into an error.
        while transport.published and transport.published[-1].number != int(number):
            transport.release(transport.published[-1])
        kv = transport.published[-1] if transport.published else site.publish(planned, k, v)
        rows = [own.move(x, planned) for x in (q, out, lse, grad)]
        dq, dk, dv, d_sinks = site.kernel.backward(kv, site.options, rows, sinks)
        transport.release(kv)
        dk, dv = (x if site.layer.cross else planned.move(x, own) for x in (dk, dv))
        d_sinks = None if d_sinks is None else d_sinks.to(sinks)
        return planned.move(dq, own), dk, dv, d_sinks

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> None:
        raise no_second_derivative()


def no_second_derivative() -> UnsupportedError:
    return UnsupportedError("attention has no second derivative; do not use create_graph=True")
