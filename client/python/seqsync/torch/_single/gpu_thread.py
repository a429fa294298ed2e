"""Runs a backward pass on autograd's thread for the GPU, and on no other.

The ranks need one order of the nodes, so a pass must stay on one thread. In the plain run, the
hooks on a GPU's tensors do not see the thread-local variables of the script. So the pass runs
inside one node of an outer pass, which PyTorch hands to that thread.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch import Tensor

from seqsync.torch._internals import compat

T = TypeVar("T")


def run(engine: Callable[..., Any], device: torch.device, function: Callable[[], T]) -> T:
    """Returns `function()`. `engine` begins a pass, and gives it the modes of this thread."""
    results: list[T] = []
    with _plain_autograd():
        leaf = torch.empty(0, device=device, requires_grad=True)
        root = compat.raw_apply(_Host)(leaf, lambda: results.append(function()))
        grad = root.detach()
    # `torch.func` allows only `grad`, and a reentrant checkpoint only `backward`.
    inputs = (leaf,) if compat.in_transform() else ()
    options = {"allow_unreachable": True, "accumulate_grad": not inputs}
    engine((root,), (grad,), False, False, inputs, **options)
    return results.pop()


@contextlib.contextmanager
def _plain_autograd() -> Iterator[None]:
    with compat.without_modes(), compat.outside_transforms():
        with torch.inference_mode(False), torch.enable_grad():
            yield


class _Host(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, leaf: Tensor, task: Callable[[], None]) -> Tensor:
        ctx.task = task
        return leaf.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[None, None]:
        vars(ctx).pop("task")()
        return None, None


def number_nodes_from(number: int) -> None:
    """Makes this thread's next nodes follow those of another. Each thread counts its own."""
    with _plain_autograd():
        leaf = torch.empty(0, device="cpu", requires_grad=True)
        for _ in range(number - compat.next_node_number()):
            leaf.clone()
