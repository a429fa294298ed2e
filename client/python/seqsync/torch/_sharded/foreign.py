"""Completes the gradients of tensors from outside the model that meet a sharded tensor.

Each rank sees only the gradient of its own tokens. That is averaged for the model's parameters,
but nothing would average it for a head beside the model or a tensor in a closure.
"""

from __future__ import annotations

import zlib

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._transport.memory import checksum

_COVERED = "seqsync"  # marks an autograd node whose gradient needs no further averaging
_SAMPLE = 1 << 16  # elements


def covered(x: Tensor) -> Tensor:
    if x.grad_fn is not None:
        x.grad_fn.metadata[_COVERED] = True
    return x


def guard(call: SplitCall, x: Tensor, written: bool = False) -> Tensor:
    """The plain `x`, or a copy that passes the whole gradient back to it."""
    if not (x.requires_grad and torch.is_grad_enabled()) or _is_covered(call, x):
        return x
    if call.in_forward and isinstance(x, nn.Parameter):
        call.digest = digest(call.digest, x)
    if written:
        x.register_hook(lambda grad: grad if grad is None else call.group.mean(grad))
        return x
    return covered(call.group.replicate(x))


@_compat.unrecorded
def digest(previous: int, x: Tensor) -> int:
    """Extends a checksum by a sample of the plain `x`."""
    sample = x.detach().flatten()[:: x.numel() // _SAMPLE | 1]
    return zlib.crc32(repr((x.shape, checksum(sample))).encode(), previous)


def is_parameter(call: SplitCall, x: Tensor) -> bool:
    """Whether `x` is a parameter of the model. FSDP2 replaces them while a module runs."""
    if id(x) not in call.parameters and isinstance(x, nn.Parameter):
        call.parameters.update(map(id, call.context.module.parameters()))
    return id(x) in call.parameters


def _is_covered(call: SplitCall, x: Tensor) -> bool:
    if x.grad_fn is None:
        return is_parameter(call, x)
    nodes, seen = [x.grad_fn], set()
    while nodes:
        node = nodes.pop()
        if hasattr(node, "variable"):
            if not is_parameter(call, node.variable):
                return False
        elif node not in seen and _COVERED not in node.metadata:
            seen.add(node)
            nodes += [earlier for earlier, _ in node.next_functions if earlier is not None]
    covered(x)
    return True
