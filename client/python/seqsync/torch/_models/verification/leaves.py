"""Finds the tensors that a backward pass trains, which need not be parameters of the model.

    layer.forward = lambda x: frozen(x) + lora(x)   # `lora` is a module beside the model

The graph of the loss does not show them all: a reentrant checkpoint builds its part of the graph
during the backward pass, and runs a pass of its own through it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from seqsync import _patches
from seqsync._patching import TemporaryPatch
from seqsync.torch._core.averaging import owners


def before_each_pass(notice: Callable[[Tensor], None]) -> TemporaryPatch:
    """Calls `notice` with each leaf that a backward pass is about to reach."""

    def backward(original: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        for x in owners.upstream(tensors):
            if type(x) in (Tensor, nn.Parameter) and x.is_leaf and x.requires_grad:
                notice(x)
        original(tensors, *args, **kwargs)

    return _patches.autograd_backward.wrapped(backward)
