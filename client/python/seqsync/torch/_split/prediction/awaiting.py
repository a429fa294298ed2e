"""Counts the whole calls that await their backward pass. seqsync has no node in their graphs."""

from __future__ import annotations

import weakref

from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat


class _Call:
    """Stands for one whole call. Only hooks in the call's graph keep it alive."""

    def __init__(self, calls: weakref.WeakSet[_Call], nodes: range) -> None:
        self.nodes = nodes  # the numbers of those that it has created
        self._calls = calls
        calls.add(self)

    def begin_backward(self, _: object) -> None:
        self._calls.discard(self)


class AwaitingCalls:
    """Counts a model's whole calls until their backward pass begins or their graph is freed."""

    def __init__(self) -> None:
        self._calls: weakref.WeakSet[_Call] = weakref.WeakSet()

    def __len__(self) -> int:
        return len(self._calls)

    def nodes(self) -> list[range]:
        """Returns the numbers of each call's autograd nodes."""
        return [call.nodes for call in self._calls]

    def add(self, result: object, first_node: int) -> None:
        """Counts the call that has just returned `result`."""
        call = _Call(self._calls, range(first_node, compat.next_node_number()))
        for x in tensors_of([result]).values():
            if x.grad_fn is not None:
                x.grad_fn.register_prehook(call.begin_backward)
