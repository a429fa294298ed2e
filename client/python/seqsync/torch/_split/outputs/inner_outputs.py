"""Guards the gradient of an output on which another output depends.

    y, features = model(x)              # y is computed from the features
    features.register_hook(scale)       # should also see the gradient that comes from y

That part of the gradient stays inside the turn, so the script's graph does not have it. For
`retain_grad()`, the turn hands the whole gradient over afterwards. A hook could change it, and so
is refused.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.autograd.graph import GradientEdge

from seqsync import _packages
from seqsync._graphs import walk
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.rules.gradients import gradient_tap
from seqsync.torch._sharded.tensor import Sharded, full_tensor, is_split
from seqsync.torch._transport.group import Group

# It takes a function, and calls that with an output's gradient in the turn's backward pass.
GradientTap = Callable[[Callable[[Tensor], None]], object]


def tap_of(group: Group, x: Tensor) -> GradientTap:
    """Returns the tap for an output of a turn. It keeps the graph of `x`, but not its values."""
    if type(x) is Sharded:
        return gradient_tap(x)
    node: Any = x.grad_fn
    output_nr = x.output_nr

    def tap(receiver: Callable[[Tensor], None]) -> object:
        def hook(grads: Sequence[Tensor | None]) -> None:
            if (grad := grads[output_nr]) is not None:
                receiver(group.mean(grad))

        return node.register_prehook(hook)

    return tap


def find_inner(tensors: Sequence[Tensor]) -> list[bool]:
    """Returns for each of `tensors` whether another has been computed from it."""
    nodes = [x.grad_fn for x in tensors]
    if sum(node is not None for node in nodes) < 2:
        return [False] * len(nodes)
    edges = (edge for node in nodes if node is not None for edge in node.next_functions)
    earlier = set(walk(node for node, _ in edges))
    return [node in earlier for node in nodes]


def find_leaves(tensors: Sequence[Tensor]) -> dict[int, bool]:
    """Returns the positions of the leaves among `tensors`, such as fast weights for the next call.

    Each is paired with whether it has a gradient, or may get one from the other `tensors`.
    """
    kinds = Tensor, Sharded
    leaves = {
        i: full_tensor(x)
        for i, x in enumerate(tensors)
        if type(x) in kinds and not is_split(x) and x.requires_grad and x.is_leaf
    }
    nodes = walk(x.grad_fn for x in tensors if leaves)
    reached = {id(node.variable) for node in nodes if hasattr(node, "variable")}
    return {i: id(x) in reached or x.grad is not None for i, x in leaves.items()}


def _package_of(hook: object) -> str:
    function = getattr(hook, "func", hook)  # of a partial
    return _packages.package_of(str(getattr(function, "__module__", "")))


def _stands_for(wanted: object, x: Tensor) -> bool:
    if isinstance(wanted, GradientEdge):
        return wanted.node is x.grad_fn and wanted.output_nr == x.output_nr
    return wanted is x


class _Output(NamedTuple):
    tensor: weakref.ref[Tensor]
    hooks: dict[int, Callable[..., Any]]  # which outlive it


class InnerOutputs:
    """Watches the outputs on which others depend, in the form in which the script has them.

    Args:
        tensors: Those outputs, by their position among the results.
        with_tap: The positions of those whose gradient the turn can hand over. Logits have none.
    """

    def __init__(
        self, tensors: Mapping[int, Tensor] | None = None, with_tap: Collection[int] = ()
    ) -> None:
        self._outputs: dict[int, _Output] = {}
        self._with_tap = with_tap
        self._earlier: dict[int, Tensor | None] = {}  # retained gradients, before the running pass
        for position, x in (tensors or {}).items():
            # Deferred logits would take this hook for one that needs their whole gradient.
            with compat.without_subclasses(), x.register_hook(lambda _: None) as handle:
                self._outputs[position] = _Output(weakref.ref(x), handle.hooks_dict_ref())

    def retained(self) -> list[int]:
        """Returns the positions of the outputs that retain their gradient in the running pass."""
        return list(self._earlier)

    def set_gradient(self, position: int, grad: Tensor) -> None:
        """Replaces the part that the script's graph has given to an output by the whole `grad`."""
        earlier = self._earlier[position]
        if (x := self._outputs[position].tensor()) is not None:
            x.grad = grad if earlier is None else earlier + grad

    def check(self, inputs: Sequence[object], call_line: str) -> None:
        """Raises if the coming backward pass needs such a gradient, other than to retain it.

        `inputs` are the tensors whose gradients the script has asked for.
        """
        for position, (reference, hooks) in self._outputs.items():
            x = reference()
            uses = [
                f"the hook {getattr(hook, '__qualname__', hook)}"
                for hook in hooks.values()
                if _package_of(hook) not in _packages.OUTPUT_HOOKS
            ]
            if x is not None and x.retains_grad and position in self._with_tap:
                self._earlier[position] = x.grad
            elif x is not None and x.retains_grad:
                uses.append("retain_grad()")
            if x is not None and any(_stands_for(each, x) for each in inputs):
                uses.append("the backward pass")
            if uses:
                raise UnsupportedError(
                    f"{uses[0]} needs the gradient of an output of the call at {call_line} on "
                    "which another output depends, and that part stays in the turn; register a "
                    "hook inside the model's call, as in a forward hook"
                )
