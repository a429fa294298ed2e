"""Completes the gradients of tensors from outside the model that meet a sharded tensor.

Each rank sees only the gradient of its own tokens. That is averaged for the model's parameters,
but nothing would average it for a head beside the model or a tensor in a closure. A hook on a
parameter runs before that averaging, so such a parameter counts as one from outside.
"""

from __future__ import annotations

import zlib
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._transport.memory import checksum

_COVERED = "seqsync"  # marks an autograd node whose gradient needs no further averaging
_SAMPLE = 1 << 16  # elements


def covered(x: Tensor) -> Tensor:
    node: Any = x.grad_fn
    if node is not None:
        node.metadata[_COVERED] = True
    return x


def guard(call: SplitCall, x: Tensor, written: bool = False) -> Tensor:
    """The plain `x`, or a copy that passes the whole gradient back to it."""
    if not (x.requires_grad and torch.is_grad_enabled()) or _is_covered(call, x):
        return x
    if call.in_forward and isinstance(x, nn.Parameter) and id(x) not in call.hooked:
        call.digest = digest(call.digest, x)
    if written:
        call.group.average_gradient(x)
        return x
    return covered(call.group.replicate(x))


@_compat.unrecorded
def digest(previous: int, x: Tensor) -> int:
    """Extends a checksum by a sample of the plain `x`."""
    step = int((x.numel() / _SAMPLE) ** (1 / max(x.ndim, 1))) | 1
    sample = x.detach()[(slice(None, None, step),) * x.ndim]
    return zlib.crc32(repr((x.shape, checksum(sample))).encode(), previous)


def is_parameter(call: SplitCall, x: Tensor) -> bool:
    """Whether `x` is a parameter of the model. FSDP2 replaces them while a module runs."""
    if id(x) not in call.parameters and isinstance(x, nn.Parameter):
        call.parameters.update(map(id, call.context.module.parameters()))
    return id(x) in call.parameters


def _is_covered(call: SplitCall, x: Tensor) -> bool:
    if x.grad_fn is None:
        return is_parameter(call, x) and id(x) not in call.hooked
    nodes: list[Any] = [x.grad_fn]
    seen = set()
    while nodes:
        node = nodes.pop()
        if hasattr(node, "variable"):
            if not _is_covered(call, node.variable):
                return False
        elif node not in seen and _COVERED not in node.metadata:
            seen.add(node)
            nodes += [earlier for earlier, _ in node.next_functions if earlier is not None]
    covered(x)
    return True
