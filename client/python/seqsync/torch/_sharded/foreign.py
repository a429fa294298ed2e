"""Completes the gradients of tensors from outside the model that meet a sharded tensor.

Each rank sees only the gradient of its own tokens. That is averaged for the model's parameters,
but nothing would average it for a head beside the model or a tensor in a closure. A hook on a
parameter runs before that averaging, so such a parameter counts as one from outside. So does
an activation that the model has as a plain tensor, whose hooks seqsync does not see.
"""

from __future__ import annotations

import weakref
import zlib
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.torch import _compat
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._transport.group import linear_map
from seqsync.torch._transport.memory import checksums

_COVERED = "seqsync"  # marks an autograd node whose gradient needs no further averaging
_EXPOSED = "seqsync exposed"  # marks one whose gradient the script may read unseen
_FROM_PARAMETERS = "seqsync whole"  # marks one that gets only the gradient of this rank's tokens
_BLOCK = 1 << 22  # elements that a checksum copies at once


def covered(x: Tensor) -> Tensor:
    node: Any = x.grad_fn
    if node is not None:
        node.metadata[_COVERED] = running.call and weakref.ref(running.call)
    return x


def expose(x: Tensor) -> Tensor:
    """The plain, whole `x` and what is computed from it will get the gradients of one process."""
    node: Any = x.grad_fn if type(x) is Tensor else None
    if node is not None:
        node.metadata[_EXPOSED] = True
    return x


def before_hook(x: Tensor) -> None:
    """The model is about to register a hook on the plain `x`, which may come from parameters."""
    node: Any = x.grad_fn if type(x) is Tensor and running.call else None
    if node is None or running.call is None or running.script_hook:
        return
    if _FROM_PARAMETERS in node.metadata:  # it has been used already
        running.call.group.average_gradient(x)
    else:
        expose(x)


def _is_exposed(x: Tensor) -> bool:
    node: Any = x.grad_fn
    return node is not None and _EXPOSED in node.metadata


def guard(call: SplitCall, x: Tensor, written: bool = False) -> Tensor:
    """The plain `x`, or a copy that passes the whole gradient back to it."""
    if not (x.requires_grad and torch.is_grad_enabled()) or _is_covered(call, x):
        return x
    is_common = running.script_hook is None or running.script_hook.is_common
    if call.in_forward and is_common and isinstance(x, nn.Parameter) and id(x) not in call.hooked:
        call.digest = digest(call.digest, x)
    if written:
        if not _is_exposed(_compat.base_of(x)):  # else its later uses average the gradient
            call.group.average_gradient(x)
        return x
    # A hook, unlike the backward pass of `replicate`, also averages a second derivative.
    copy = linear_map(x, torch.clone, torch.clone)
    call.group.average_gradient(copy)
    return covered(copy)


@_compat.unrecorded
def digest(previous: int, x: Tensor) -> int:
    """Extends a checksum by the values of the plain `x`."""
    unexpanded = x.detach()[tuple(slice(None if stride else 1) for stride in x.stride())]
    values = torch.atleast_1d(unexpanded)
    longest = values.shape.index(max(values.shape))
    blocks = values.chunk(1 + values.numel() // _BLOCK, longest)
    return zlib.crc32(repr((x.shape, checksums(blocks))).encode(), previous)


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
        elif _EXPOSED in node.metadata:
            return False
        elif _COVERED in node.metadata:
            maker = node.metadata[_COVERED]
            if running.call and not (maker and maker() is running.call):
                return False  # the output of another call is an input like any other
        elif node not in seen:
            seen.add(node)
            nodes += [earlier for earlier, _ in node.next_functions if earlier is not None]
    for node in seen:
        node.metadata[_FROM_PARAMETERS] = True
    covered(x)
    return True
