"""Gives logits their gradient if the script asks for it after uses that never computed them.

Such a use passes its gradient straight to the head's input and weights. It also has an idle edge to
a node that stands for the logits. Once they are observed, the gradient takes that edge instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from seqsync.torch import _compat
from seqsync.torch._sharded.call import SplitCall, running, trusted

Use = Callable[[Tensor], Tensor]  # from the part of the logits to a plain result


class Trace:
    """Of logits that `use` has made from those of `parent`. It keeps no values until observed."""

    def __init__(
        self, call: SplitCall, anchor: Tensor, parent: Trace | None, use: Use | None
    ) -> None:
        self.call, self.parent, self.use = call, parent, use and _in_present_mode(use, anchor)
        self.node: Any = anchor.grad_fn  # passes a gradient of the logits to the head
        self.anchor = parent.follow(anchor, use) if parent else anchor
        self.compute: Callable[[], Tensor] | None = None  # the part, once it is observed

    @property
    def is_needed(self) -> bool:
        return self.compute is not None or (self.parent is not None and self.parent.is_needed)

    def values(self) -> Tensor:
        if self.compute:
            return self.compute()
        assert self.parent and self.use
        return self.use(self.parent.values())

    def follow(self, result: Tensor, use: Use | None = None) -> Tensor:
        """The `result` of `use`, or of the identity, with an edge to these logits."""
        if not (result.requires_grad and torch.is_grad_enabled()):
            return result
        return _switch(self, use and _in_present_mode(use, result), result, self.anchor)


def _in_present_mode(use: Use, template: Tensor) -> Use:
    kind = template.device.type
    dtype, enabled = torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)

    def run(part: Tensor) -> Tensor:
        with torch.autocast(kind, dtype, enabled):
            return use(part)

    return run


@contextlib.contextmanager
def _repeating(call: SplitCall) -> Iterator[None]:
    previous, running.call = running.call, call
    try:
        with trusted():
            yield
    finally:
        running.call = previous


class _Switch(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, trace: Trace, use: Use | None, result: Tensor, anchor: Tensor) -> Any:
        ctx.trace, ctx.use = trace, use
        ctx.set_materialize_grads(False)
        return result.detach()

    @staticmethod
    def backward(ctx: Any, grad: Tensor | None) -> Any:
        if grad is None or not ctx.trace.is_needed:
            return None, None, grad, None
        if ctx.use is None:
            return None, None, None, grad
        has_graph = torch.is_grad_enabled()  # for a second derivative
        with _repeating(ctx.trace.call):
            values = ctx.trace.values()
            part = ctx.trace.follow(values) if has_graph else values.detach().requires_grad_()
            with torch.enable_grad():
                result = ctx.use(part)
        return None, None, None, *torch.autograd.grad(result, part, grad, create_graph=has_graph)


_switch: Callable[..., Tensor] = _compat.raw_apply(_Switch)
