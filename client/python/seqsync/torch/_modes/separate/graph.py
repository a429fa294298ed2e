"""Makes a rank's backward pass run through the calls of other ranks that it has helped with.

Its loss depends only on its own output. So an empty tensor, the token, is passed from call to call,
and ends in that output:

    start -> [the call of rank 0] -> [the call of rank 3] -> this rank's output -> loss

This also gives the backward passes of the calls one order on all ranks.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from seqsync._graphs import walk
from seqsync.torch._internals import compat
from seqsync.torch._models.verification import leaves
from seqsync.torch._transport.group import register_hook

Grads = Sequence[Tensor | None]
# Maps the gradients of a junction's outputs to those of its inputs. It also gets the inputs' nodes.
Backward = Callable[[Grads, Sequence[Node]], Grads]


class _Junction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, backward: Backward, outputs: Sequence[Tensor], token: Tensor, *inputs: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.map_gradients = backward
        # Without a gradient on the GPU, autograd would run the next junction on its CPU thread.
        ctx.token_grad = token.detach()
        return token.detach(), *(x.detach() for x in outputs)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor | None) -> tuple[Tensor | None, ...]:
        nodes = [node for node, _ in ctx.next_functions[1:]]
        return None, None, ctx.token_grad, *ctx.map_gradients(grads[1:], nodes)


class Chain:
    """Holds the token of one rank during one call of its script."""

    def __init__(self, inputs: Sequence[Tensor], device: torch.device) -> None:
        self._token = torch.empty(0, device=device, requires_grad=True)
        # `autograd.grad(loss, inputs)` runs only the nodes that lead to these inputs.
        self.link(inputs, [], lambda _, nodes: [None] * len(nodes))

    def link(
        self, inputs: Sequence[Tensor], outputs: Sequence[Tensor], backward: Backward
    ) -> list[Tensor]:
        """Adds a node from `inputs` to `outputs`, and returns the new outputs.

        Only the tensors that require a gradient pass through it, and are seen by `backward`.
        """
        self._token, *linked = compat.raw_apply(_Junction)(
            backward, trainable(outputs), self._token, *trainable(inputs)
        )
        return [linked.pop(0) if x.requires_grad else x for x in outputs]

    def end_in(self, x: Tensor) -> Tensor:
        """Returns `x` as a tensor whose backward pass also runs all links."""
        if x.requires_grad:
            _, x = compat.raw_apply(_Junction)(lambda grads, _: grads, [x], self._token, x)
        return x


def trainable(tensors: Iterable[Tensor]) -> list[Tensor]:
    return [x for x in tensors if x.requires_grad]


def _is_inside(node: Node, first_number: int) -> bool:
    is_leaf = hasattr(node, "variable")
    return not is_leaf and compat.node_number(node) >= first_number


def nodes_behind(roots: Iterable[Node | None], first_number: int) -> dict[Node, list[int]]:
    """Returns the nodes from `first_number` on that lead to `roots`, each with its edges out."""
    found = {}
    for node in walk(roots, lambda node: _is_inside(node, first_number)):
        edges = enumerate(earlier for earlier, _ in node.next_functions)
        found[node] = [i for i, x in edges if x is not None and not _is_inside(x, first_number)]
    return found


@contextlib.contextmanager
def dividing_gradients(
    roots: Sequence[Node], grads: Grads, first_number: int, ranks: int
) -> Iterator[None]:
    """Divides the gradients that leave a call by its number of `ranks`, so that they add up.

    Dividing `grads`, which enter it at `roots`, would be wrong for a backward method that clips its
    gradient or adds one of its own, as some auxiliary losses do.

    Autograd also runs the nodes behind unused outputs, and collectives there make zeros. These are
    dropped, since an optimizer treats zeros differently from None.
    """
    pass_id = compat.backward_pass_id()

    def divide(edges: list[int], is_used: bool, leaving: Grads, _: Grads) -> Grads:
        if compat.backward_pass_id() != pass_id:  # see `dividing_inner_passes`
            return leaving
        divided = list(leaving)
        for edge in edges:
            grad = leaving[edge]
            divided[edge] = grad / ranks if is_used and grad is not None else None
        return tuple(divided)

    nodes = nodes_behind(roots, first_number)
    used_roots = [root for root, grad in zip(roots, grads, strict=True) if grad is not None]
    used = nodes if len(used_roots) == len(roots) else nodes_behind(used_roots, first_number)
    with contextlib.ExitStack() as hooks:
        for node, edges in nodes.items():
            if edges:
                hook = functools.partial(divide, edges, node in used)
                hooks.enter_context(node.register_hook(hook))
        yield


@contextlib.contextmanager
def dividing_inner_passes(model: nn.Module, ranks: int) -> Iterator[None]:
    """Divides the gradients of reentrant checkpoints, which run backward passes of their own."""
    pass_id = compat.backward_pass_id()

    def divide(parameter: Tensor, grad: Tensor | None) -> Tensor | None:
        if grad is None or compat.backward_pass_id() == pass_id:
            return None
        return None if compat.is_returned_by_grad(parameter) else grad / ranks

    hooks = contextlib.ExitStack()
    watched = set()

    def watch(leaf: Tensor) -> None:
        if isinstance(leaf, nn.Parameter) and leaf not in watched:
            watched.add(leaf)
            hooks.enter_context(register_hook(leaf, functools.partial(divide, leaf)))

    with hooks, leaves.before_each_pass(watch):  # which finds those outside the model
        for parameter in trainable(model.parameters()):
            watch(parameter)
        yield


def has_reentrant_checkpoint(outputs: Iterable[Tensor], first_number: int) -> bool:
    """Returns whether the nodes from `first_number` on that lead to `outputs` include one."""
    nodes = nodes_behind((x.grad_fn for x in outputs), first_number)
    return any(hasattr(node, "run_function") for node in nodes)
