"""Starts the backward pass of a turn, and keeps its gradients until the script expects them.

A turn leaves each rank with a gradient whose mean over the group is the owner's. The turns must add
up to the mean of the owners' gradients, so each is divided by the size of the group.
"""

from __future__ import annotations

import contextlib
import enum
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from seqsync import _patches
from seqsync._graphs import walk
from seqsync.torch._internals import compat
from seqsync.torch._split import phases
from seqsync.torch._split.state.weight_access import GradientUse, gradients_of

Grads = Sequence[Tensor | None]


class _Handle(torch.autograd.Function):
    """Stands for a tensor without its memory. Its gradient is whatever `given` has by then."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, given: list[Tensor]) -> Tensor:
        ctx.given = given
        return x.new_zeros((), dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, None]:
        return ctx.given.pop(), None


class Outputs:
    """Stands for the outputs of a graph until its backward pass.

    It keeps their shapes but not their values, so that their memory can be freed. The zeros of
    those at the positions `large` take no memory either.
    """

    def __init__(self, tensors: Sequence[Tensor], large: Sequence[int] = ()) -> None:
        self._large = large
        self._given: list[list[Tensor]] = [[] for _ in tensors]
        self._zeros = [x.new_zeros(()).expand(x.shape) for x in map(Tensor.detach, tensors)]
        # Autograd orders nodes by a counter of their thread. These are made on that of the forward
        # pass, so all ranks make their collectives in one order.
        pairs = zip(tensors, self._given, strict=True)
        self.handles: list[Tensor] = [compat.raw_apply(_Handle)(*pair) for pair in pairs]

    def zero(self, position: int) -> Tensor:
        """Returns a gradient of zeros for the output at `position`."""
        zero = self._zeros[position]
        return zero if position in self._large else zero.contiguous()

    def zeros(self) -> list[Tensor]:
        return list(map(self.zero, range(len(self._zeros))))

    def loss(self, grads: Grads) -> Tensor:
        """Returns a scalar from which the outputs get `grads`, however a framework scales it."""
        used = []
        for handle, given, grad in zip(self.handles, self._given, grads, strict=True):
            if grad is not None:
                given.append(grad)
                used.append(handle)
        return torch.stack([x.to(used[0].device) for x in used]).sum()


def nodes_of(roots: Iterable[Any]) -> set[Node]:
    """Returns all nodes that a backward pass from these tensors or gradient edges may run."""
    first = (x for x in roots if not isinstance(x, Tensor) or x.requires_grad)
    return set(walk(map(compat.first_node, first)))


def leaves_of(nodes: Iterable[Any]) -> dict[Node, Tensor]:
    """Returns the `nodes` that accumulate a gradient, each with its tensor."""
    return {node: node.variable for node in nodes if type(node).__name__ == "AccumulateGrad"}


@contextlib.contextmanager
def at_leaves(change: Callable[[Tensor, Tensor], Tensor | None]) -> Iterator[None]:
    """Has each leaf accumulate `change(leaf, grad)`, in the backward pass that the block runs.

    It comes after the script's hooks, and after a backward method that clips or adds a gradient.
    Both therefore see the values of the plain run.
    """
    hooked: set[Node] = set()

    def hook(leaf: Tensor, grads: tuple[Tensor | None]) -> tuple[Tensor | None]:
        return (None if grads[0] is None else change(leaf, grads[0]),)

    def run(original: Callable[..., object], roots: Any, *args: Any, **kwargs: Any) -> object:
        if not phases.of_thread(phases.Phase.BACKWARD):  # another thread trains something else
            return original(roots, *args, **kwargs)
        is_inner = compat.in_backward()  # a reentrant checkpoint's, whose inputs are leaves too
        for node, leaf in leaves_of(nodes_of(roots)).items():
            if node not in hooked and (not is_inner or isinstance(leaf, nn.Parameter)):
                hooked.add(node)
                handles.append(node.register_prehook(functools.partial(hook, leaf)))
        return original(roots, *args, **kwargs)

    with removing_hooks() as handles, _patches.autograd_engine.wrapped(run):
        yield


@contextlib.contextmanager
def removing_hooks() -> Iterator[list[RemovableHandle]]:
    """Removes the hooks that the block adds to the result. An `ExitStack` takes much longer."""
    handles: list[RemovableHandle] = []
    try:
        yield handles
    finally:
        for handle in handles:
            handle.remove()


@contextlib.contextmanager
def with_flags(flags: Iterable[tuple[Tensor, bool]]) -> Iterator[None]:
    """Gives each weight the `requires_grad` that is paired with it, inside the block."""
    changed = [(p, flag) for p, flag in flags if p.requires_grad != flag]
    for p, flag in changed:
        p.requires_grad_(flag)
    try:
        yield
    finally:
        for p, flag in changed:
            p.requires_grad_(not flag)


class Between(enum.IntEnum):
    """Says what a script does with `.grad` between a call and `backward()`."""

    NOTHING = 0
    CLEARS = 1
    CHANGES = 2  # or reads


class EarlyGradients:
    """Protects the gradients of the turns that a rank has served inside its call.

        loss = model(batch)     # computes the gradients of the earlier turns
        optimizer.zero_grad()   # must not clear those
        loss.backward()

    The owner of the first turn has served none, and tells the others what its script has done. If
    that clears, they do so in advance, and hide the new gradients until `backward()`. So no rank
    holds two sets.
    """

    def __init__(self, find_weights: Callable[[], list[Tensor]]) -> None:
        self._find_weights = find_weights  # a turn may show further ones
        self._weights: list[Tensor] = []
        self.expected: Between | None = None  # known once this rank serves a turn early
        self.line_of_use: str | None = None  # that has used the gradients of such a turn
        self._has_cleared_some = False
        self._hidden: list[tuple[Tensor, Tensor]] = []
        self._stamps: list[tuple[int, int]] = []
        self._use: GradientUse | None = None

    def before_early_turn(self, between: Between) -> None:
        """Clears the old gradients now, if the first owner's script has cleared its own."""
        if self.expected is None:
            self.expected = between
            for p, _ in _with_gradients(self._find_weights() if between is Between.CLEARS else []):
                self._has_cleared_some = True
                p.grad = None

    def before_return(self) -> None:
        """Hides the gradients that the script would clear, and begins to watch the others."""
        self._weights = self._find_weights()
        if self.expected is Between.CLEARS:
            self._hidden = _with_gradients(self._weights)
            for p, _ in self._hidden:
                p.grad = None
        self._stamps = stamps_of(self._weights)
        self._use = GradientUse(self._weights, are_mixed=self.expected is Between.NOTHING)

    def before_backward(self) -> Between:
        """Hands the hidden gradients over, and returns what the script has done."""
        use, self._use = self._use, None
        if not (use and use.line) and stamps_of(self._weights) == self._stamps:
            between = Between.NOTHING
        elif all(grad is None for grad in gradients_of(self._weights)):
            between = Between.CLEARS
        else:
            between = Between.CHANGES
        if use and between is Between.CHANGES and self.expected is Between.NOTHING:
            self.line_of_use = use.line
        while self._hidden:
            p, grad = self._hidden.pop()
            p.grad = grad if p.grad is None else p.grad.add_(grad)
        return between

    def has_lost_some(self, between: Between) -> bool:
        """Returns whether the script has not treated its gradients as the first owner's has."""
        if self.expected is Between.CLEARS:
            return self._has_cleared_some and between is Between.NOTHING
        had_some = any(identity for identity, _ in self._stamps)
        return self.expected is Between.NOTHING and had_some and between is not Between.NOTHING


def _with_gradients(weights: list[Tensor]) -> list[tuple[Tensor, Tensor]]:
    pairs = zip(weights, gradients_of(weights), strict=True)
    return [(p, grad) for p, grad in pairs if grad is not None]


def stamps_of(weights: Iterable[Tensor]) -> list[tuple[int, int]]:
    """Returns numbers that change with the gradient of each weight."""
    grads = gradients_of(weights)
    return [(0, 0) if x is None else (id(x), compat.write_count(x)) for x in grads]
