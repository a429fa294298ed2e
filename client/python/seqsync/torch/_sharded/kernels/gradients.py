"""Gives a kernel's backward pass gradients that lie in memory as its results do.

Some kernels read a gradient through its pointer and ignore its strides. That works in one process
if the next layer passes a dense gradient, but ours may be a slice or a transpose of a buffer.
"""

from __future__ import annotations

import functools
from typing import TypeVar

import torch
from torch import Tensor

from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import Sharded

T = TypeVar("T")
Gradients = tuple[Tensor | None, ...]


def with_dense_gradients(result: T) -> T:
    """Returns a kernel's `result`, whose plain tensors now get gradients in their memory order."""
    for y in tensors_in([result], []):
        if type(y) is Sharded or y.grad_fn is None or not _has_strides(y):
            continue
        strides = None if y.is_contiguous() else geometry.compact(y.shape, y.stride())
        # A hook of the node runs after those of the tensor, which may replace the gradient.
        y.grad_fn.register_prehook(functools.partial(_restride, y.output_nr, strides))
    return result


def _has_strides(x: Tensor) -> bool:
    return x.layout == torch.strided and not x.is_nested


def _restride(index: int, strides: geometry.Strides | None, grads: Gradients) -> Gradients:
    """Copies the gradient at `index` unless it has these `strides`. None means contiguous."""
    grad = grads[index]
    if grad is None or not _has_strides(grad):
        return grads
    if strides is None:
        grad = grad.contiguous()
    elif not geometry.same_order(grad.shape, grad.stride(), strides):
        grad = grad.new_empty_strided(grad.shape, strides).copy_(grad)
    return *grads[:index], grad, *grads[index + 1 :]
