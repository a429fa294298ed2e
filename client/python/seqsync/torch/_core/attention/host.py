"""Attention whose K/V reach the other ranks through the daemon's host memory.

Autograd keeps K and V, as it does for PyTorch's own attention. Each pass publishes them to the
other ranks, where they stay only until later calls need the room. `no_grad` and activation
checkpointing therefore free them without a word from the caller.

    kv = transport.publish(layer, number, k, v)
    out, lse = kernel.forward(kv, options, q, sinks)    # reads the K/V of all ranks
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor

from seqsync.torch._core.attention import kept
from seqsync.torch._core.attention.choice import HostKernels
from seqsync.torch._core.averaging.gradients import Adjoint
from seqsync.torch._core.step_state import StepState
from seqsync.torch._internals.compat import unrecorded
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._transport.base import Exchange
from seqsync.torch._transport.layout import Layout
from seqsync.torch._transport.ranges import ranged


class HostSite(NamedTuple):
    """One attention call on the daemon's transport."""

    step: StepState
    layer: Layer
    number: int  # among the step's calls of `layer`
    kernels: HostKernels
    options: Options

    def run(
        self, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None, slot: kept.KeptCall | None
    ) -> Tensor:
        out: Tensor = HostAttention.apply(q, k, v, sinks, self, slot)
        return out

    def publish(self, planned: Layout, k: Tensor, v: Tensor) -> Exchange:
        """Offers `k` and `v` to the other ranks, in the layout of the current plan."""
        if not self.layer.cross:
            k = self.step.layout.move(k, planned)
            v = self.step.layout.move(v, planned)
        return planned.group.transport.publish(self.layer, self.number, k, v)


def _attend(
    site: HostSite, q: Tensor, k: Tensor, v: Tensor, sinks: Tensor | None
) -> tuple[Tensor, Tensor, int, Options]:
    """Returns the output, the log-sum-exp, the number of the K/V's exchange, and the options."""
    layout = site.step.layout
    planned = site.step.resume(site.layer).layout
    kv = site.publish(planned, k, v)
    kernel = site.kernels.serving(kv)
    out, lse = kernel.forward(kv, site.options, layout.move(q, planned), sinks)
    return planned.move(out, layout), planned.move(lse, layout), kv.number, site.options


class HostAttention(torch.autograd.Function):
    """Takes and returns shards of the site's step.

    Each pass runs under whichever plan the step's batch has then. Its layout rarely differs from
    that of the step, and the rows are moved if it does.
    """

    @staticmethod
    @unrecorded
    @ranged("attention")
    def forward(
        ctx: Any,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        sinks: Tensor | None,
        site: HostSite,
        slot: kept.KeptCall | None,
    ) -> Tensor:
        # With kept results nothing is published: the daemon demands that the K/V are then read.
        out, lse, number, options = kept.compute(
            slot, (site.layer, site.step.layout), lambda: _attend(site, q, k, v, sinks)
        )
        # As a saved tensor, the number is replaced by that of a checkpoint's recomputation.
        ctx.save_for_backward(q, k, v, sinks, out, lse, torch.tensor(number, device="cpu"))
        ctx.site = site._replace(options=options)  # with the seed from which `out` came
        return out

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        ctx.site.step.check_in_backward()
        return *Adjoint.apply(None, _backward, ctx.site, *grads, *ctx.saved_tensors), None, None


@ranged("attention")
def _backward(site: HostSite, grad: Tensor, *saved: Tensor) -> tuple[Tensor | None, ...]:
    """The backward pass of `HostAttention`."""
    q, k, v, sinks, out, lse, number = saved
    layout = site.step.layout
    planned = site.step.resume(site.layer).layout
    transport = planned.group.transport
    # Releasing later calls first turns a rank that skips their backward pass into an error.
    while transport.published and transport.published[-1].number != int(number):
        transport.release(transport.published[-1])
    kv = transport.published[-1] if transport.published else site.publish(planned, k, v)

    rows = [layout.move(x, planned) for x in (q, out, lse, grad)]
    dq, dk, dv, d_sinks = site.kernels.serving(kv).backward(kv, site.options, rows, sinks)
    transport.release(kv)
    del rows  # copies, if the plan has changed

    if not site.layer.cross:
        dk = planned.move(dk, layout)
        dv = planned.move(dv, layout)
    if d_sinks is not None:
        d_sinks = d_sinks.to(sinks)
    return planned.move(dq, layout), dk, dv, d_sinks
