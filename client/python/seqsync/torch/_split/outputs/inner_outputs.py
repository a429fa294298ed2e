"""Guards the gradient of an output on which another output depends.

    y, features = model(x)              # y is computed from the features
    features.register_hook(scale)       # should also see the gradient that comes from y

That part of the gradient stays inside the turn, so the script's graph does not have it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._split.backward import gradients

# Their hooks only start work before the backward pass, whatever the gradient is.
_FRAMEWORKS = "torch.", "seqsync.", "deepspeed.", "colossalai.", "lightning.", "lightning_fabric."


def find_inner(tensors: Sequence[Tensor]) -> list[bool]:
    """Returns for each of `tensors` whether another has been computed from it."""
    nodes = [x.grad_fn for x in tensors]
    if sum(node is not None for node in nodes) < 2:
        return [False] * len(nodes)
    earlier = gradients.nodes_from(
        each for node in nodes if node is not None for each, _ in node.next_functions
    )
    return [node in earlier for node in nodes]


class _Output(NamedTuple):
    tensor: weakref.ref[Tensor]
    hooks: dict[int, Callable[..., Any]]  # which outlive it


class InnerOutputs:
    """Watches the outputs on which others depend, in the form in which the script has them."""

    def __init__(self, tensors: Sequence[Tensor] = ()) -> None:
        self._outputs = []
        for x in tensors:
            # Deferred logits would take this hook for one that needs their whole gradient.
            with compat.without_subclasses(), x.register_hook(lambda _: None) as handle:
                self._outputs.append(_Output(weakref.ref(x), handle.hooks_dict_ref()))

    def check(self, inputs: Sequence[object], call_line: str) -> None:
        """Raises if the coming backward pass needs the gradient of such an output.

        `inputs` are the tensors whose gradients the script has asked for.
        """
        for reference, hooks in self._outputs:
            x = reference()
            uses = [
                f"the hook {getattr(hook, '__qualname__', hook)}"
                for hook in hooks.values()
                if not str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith(
                    _FRAMEWORKS
                )
            ]
            if x is not None and x.retains_grad:
                uses.append("retain_grad()")
            if x is not None and any(x is each for each in inputs):
                uses.append("the backward pass")
            if uses:
                raise UnsupportedError(
                    f"{uses[0]} needs the gradient of an output of the call at {call_line} on "
                    "which another output depends, and that part stays in the turn; register a "
                    "hook inside the model's call, as in a forward hook"
                )
