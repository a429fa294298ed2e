"""Gives logits their gradient if the script asks for it after uses that never computed them.

    loss = F.cross_entropy(logits, labels)  # runs on chunks, so the logits are not in its graph
    torch.autograd.grad(loss, logits)       # must work all the same

Such a use passes its gradient straight to the head's input and weights. It also has an idle edge to
a node that stands for the logits. Once they are observed, the gradient takes that edge instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from seqsync._patching import patched
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running, trusted
from seqsync.torch._sharded.logits.head_chunks import Autocast

Use = Callable[[Tensor], Tensor]  # from this rank's shard of the logits to a plain result


class Trace:
    """The place of deferred logits in the autograd graph. It keeps no values until observed.

    `anchor` stands for the logits. If they come from other deferred logits, `parent` is the trace
    of those, and `use` has made these from them.
    """

    def __init__(
        self, call: SplitCall, anchor: Tensor, parent: Trace | None, use: Use | None
    ) -> None:
        self.call = call
        self.parent = parent
        self.use = _with_current_autocast(use, anchor.device)
        self.node: Any = anchor.grad_fn  # passes a gradient of the logits to the head
        self.anchor = parent.follow(anchor, use) if parent else anchor
        self.compute: Callable[[], Tensor] | None = None  # gives the shard, once it is observed
        self.is_bypassed = False

    def bypass(self) -> None:
        """Notes a use that has no edge to these logits, so that nobody can observe them later."""
        self.is_bypassed = True
        if self.parent:
            self.parent.bypass()

    @property
    def is_needed(self) -> bool:
        """Whether the script observes these logits, or any that they come from."""
        return self.compute is not None or (self.parent is not None and self.parent.is_needed)

    def values(self) -> Tensor:
        """Computes this rank's shard, beginning at the nearest observed logits."""
        if self.compute:
            return self.compute()
        assert self.parent and self.use
        return self.use(self.parent.values())

    def follow(self, result: Tensor, use: Use | None = None) -> Tensor:
        """Returns the `result` of `use`, or of the identity, with an edge to these logits."""
        if not (result.requires_grad and torch.is_grad_enabled()):
            return result
        return _switch(self, _with_current_autocast(use, result.device), result, self.anchor)


def _with_current_autocast(use: Use | None, device: torch.device) -> Use | None:
    if use is None:
        return None
    autocast = Autocast.current(device)

    def run(local: Tensor) -> Tensor:
        with autocast.restored():
            return use(local)

    return run


class Switch(torch.autograd.Function):
    """Returns `result`. The gradient goes to `anchor` instead if the logits are observed."""

    @staticmethod
    def forward(ctx: Any, trace: Trace, use: Use | None, result: Tensor, anchor: Tensor) -> Tensor:
        ctx.trace = trace
        ctx.use = use
        ctx.set_materialize_grads(False)
        return result.detach()

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, ...]:
        if grad is None or not ctx.trace.is_needed:
            return None, None, grad, None
        if ctx.use is not None:
            grad = _gradient_of_logits(ctx.trace, ctx.use, grad)
        return None, None, None, grad


def _gradient_of_logits(trace: Trace, use: Use, grad: Tensor) -> Tensor:
    """Computes the logits, repeats `use` on them, and passes `grad` back through it."""
    create_graph = torch.is_grad_enabled()  # for a second derivative
    # This lets a backward method repeat operators on the sharded tensors of the call.
    with patched(running, "call", trace.call), trusted():
        values = trace.values()
        logits = trace.follow(values) if create_graph else values.detach().requires_grad_()
        with torch.enable_grad():
            result = use(logits)
    (grad_logits,) = torch.autograd.grad(result, logits, grad, create_graph=create_graph)
    return grad_logits


_switch: Callable[..., Tensor] = compat.raw_apply(Switch)
