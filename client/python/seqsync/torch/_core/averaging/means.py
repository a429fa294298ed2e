"""Where the mean of each gradient goes, with a transport that writes it during the backward pass.

That is usually `.grad` itself. But the sum of a gradient over the ranks must stay right until the
pass ends, since the gradient may grow again and be averaged once more. So every rank takes a mean
before autograd adds to that gradient:

    rank 0:   a    ->  (a + b) / 2  ->  (a + b) / 2 + c  ->  (a + b + c) / 2
    rank 1:   b    ->  (a + b) / 2                       ->  (a + b + c) / 2
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from seqsync.torch._internals import compat
from seqsync.torch._transport.base import Part
from seqsync.torch._transport.group import Group


class Means:
    """Those of the started buckets that `.grad` has not taken yet."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._pending: dict[int, tuple[nn.Parameter, Tensor]] = {}  # by the parameter's id

    @property
    def are_pending(self) -> bool:
        return bool(self._pending)

    def expect(self, p: nn.Parameter, is_local: bool) -> Part:
        """Returns the part of `p` in a bucket that starts now.

        The mean gets memory of its own in two cases. Without `is_local`, perhaps no rank has used
        `p`, and `.grad` must then stay as it is. And autograd may make `.grad` a view of a gradient
        that the backward pass still needs.
        """
        is_in_place = p.grad is not None and is_local and compat.owns_storage(p.grad)
        gradient = None if p.grad is None else p.grad.detach()
        mean = p.detach() if gradient is None else gradient
        if not is_in_place:
            mean = torch.empty_like(mean)
        self._pending[id(p)] = p, mean
        return Part(gradient, mean)

    def take(self, p: nn.Parameter) -> None:
        """Gives `.grad` its mean, if its bucket has started."""
        if id(p) in self._pending:
            self.take_each([p])

    def take_each(self, parameters: Iterable[nn.Parameter]) -> None:
        """Waits once for all started buckets, and gives these parameters their means."""
        self._group.transport.wait_for_buckets()
        for p in parameters:
            if id(p) not in self._pending:
                continue
            _, mean = self._pending.pop(id(p))
            grad = p.grad
            if grad is None:  # only other ranks have used `p`
                p.grad = mean
            elif grad.data_ptr() != mean.data_ptr():  # also if a hook has moved or replaced it
                grad.detach().copy_(mean)

    def take_all(self) -> None:
        """For a step that ends within a pass. A gradient that a hook has removed stays None."""
        if parameters := [p for p, _ in self._pending.values() if p.grad is not None]:
            self.take_each(parameters)

    def drop(self) -> None:
        self._pending = {}
