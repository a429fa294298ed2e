"""Keeps gradients away from their weights for a while, and large ones in host memory."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from seqsync.torch._internals import compat

_KEPT_BYTES = 1 << 28  # larger sets of gradients wait in host memory

_on_host: dict[int, Tensor | None] = {}  # inside `offloading`, the gradient for each weight's id


@contextlib.contextmanager
def offloading(weights: Sequence[Tensor]) -> Iterator[None]:
    """Has these weights accumulate in host memory inside the block, if they are large."""
    on_gpu = [p for p in weights if not p.is_cpu and id(p) not in _on_host]
    with contextlib.ExitStack() as stack:
        for p in on_gpu if _are_large(on_gpu) else ():
            _on_host[id(p)] = None
            stack.callback(_on_host.pop, id(p))
            stack.enter_context(p.register_post_accumulate_grad_hook(_offload))
        yield


def _offload(p: Tensor) -> None:
    grad, p.grad = p.grad, None
    if grad is not None:
        earlier = gradient_of(p)
        set_gradient(p, grad if earlier is None else earlier.add_(grad.cpu()))


def gradient_of(p: Tensor) -> Tensor | None:
    """Returns the gradient of `p`, wherever it is."""
    return _on_host[id(p)] if id(p) in _on_host else p.grad


def set_gradient(p: Tensor, grad: Tensor | None) -> None:
    if id(p) in _on_host:
        _on_host[id(p)] = None if grad is None else grad.cpu()
    else:
        p.grad = grad


def drop_gradients(weights: Iterable[Tensor]) -> None:
    for p in weights:
        set_gradient(p, None)


def _are_large(weights: Sequence[Tensor]) -> bool:
    return sum(p.nbytes for p in weights) > _KEPT_BYTES


class ParkedGradients:
    """Takes the gradients away from some weights for a block, and then adds the new ones to them.

    They stay the same tensors, since they may be views of a buffer that the script averages.
    """

    def __init__(self, weights: Sequence[Tensor]) -> None:
        self._parked: dict[int, tuple[Tensor, Tensor, torch.device]] = {}
        weights = [p for p in weights if gradient_of(p) is not None]
        are_large = _are_large(weights)
        for p in weights:
            grad = gradient_of(p)
            assert grad is not None
            set_gradient(p, None)
            self._parked[id(p)] = p, grad, grad.device
            if are_large and not grad.is_sparse and compat.owns_storage(grad):
                grad.data = grad.data.cpu()

    def __enter__(self) -> ParkedGradients:
        return self

    def __exit__(self, *_: object) -> None:
        for p, _grad, _device in list(self._parked.values()):
            self.restore(p)

    def restore(self, p: Tensor) -> None:
        if id(p) in self._parked:
            _, grad, device = self._parked.pop(id(p))
            if grad.device != device:
                grad.data = grad.data.to(device)
            new = gradient_of(p)
            if new is not None:
                grad = new + grad if grad.is_sparse else grad.add_(new)
            set_gradient(p, grad)
