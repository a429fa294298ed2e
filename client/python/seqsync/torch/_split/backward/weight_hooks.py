"""Runs the script's hooks on weights once, with the gradients of the plain run.

    p.register_post_accumulate_grad_hook(begin_average)     # must not run in each turn

The hooks are muted while turns run, and each turn's gradients are summed on its owner. At the end
of the script's backward pass, autograd gets each weight's sum, and runs the hooks as usual. Their
order is fixed, since they may begin collectives with a group that has run whole.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn

from seqsync.torch._internals import compat
from seqsync.torch._models.hooks import is_of_script
from seqsync.torch._split.backward.local_gradients import ParkedGradients


class HookedWeight(NamedTuple):
    """Holds a weight, and PyTorch's tables with its hooks."""

    weight: Tensor
    tables: list[dict[int, Any]]


def find(weights: Iterable[Tensor], with_nodes: bool) -> list[HookedWeight]:
    """Returns the `weights` that have a hook of the script, or with `with_nodes` their nodes."""
    found = []
    for p in weights:
        if isinstance(p, nn.Parameter) and p.requires_grad:
            tables = compat.gradient_hook_tables(p, with_nodes)
            if any(_is_of_script(hook) for table in tables for hook in table.values()):
                found.append(HookedWeight(p, tables))
    return found


def _is_of_script(hook: object) -> bool:
    return is_of_script(hook, ("seqsync.",))


def _do_nothing(*_: object) -> None:
    pass


@contextlib.contextmanager
def muted(
    hooked: Sequence[HookedWeight], stand_in: Callable[..., None] = _do_nothing
) -> Iterator[None]:
    """Runs `stand_in` in the place of the script's hooks on these weights, inside the block."""
    tables = (table for each in hooked for table in each.tables)
    hooks = [(table, *item) for table in tables for item in table.items() if _is_of_script(item[1])]
    for table, key, _ in hooks:
        table[key] = stand_in
    try:
        yield
    finally:
        for table, key, hook in hooks:
            if key in table:  # the model may have removed it
                table[key] = hook


@contextlib.contextmanager
def postponed(hooked: Sequence[HookedWeight]) -> Iterator[None]:
    """Surrounds the script's backward pass, and runs the hooks at its end."""
    weights = [each.weight for each in reversed(hooked)]
    with ParkedGradients(weights) as earlier:
        with muted(hooked):
            yield
        sums = [(p, p.grad) for p in reversed(weights)]
        for p in weights:  # a hook may look at the gradients of other weights
            p.grad = None
        while sums:
            p, grad = sums.pop()
            earlier.restore(p)
            if grad is not None:
                p.backward(grad)


@contextlib.contextmanager
def postponed_in_fsdp(hooked: Sequence[HookedWeight]) -> Iterator[None]:
    """Likewise under FSDP2, which itself calls the hooks of a shard after each reduction."""
    reduced: set[int] = set()
    with muted(hooked, lambda p: reduced.add(id(p))):
        yield
    for p, _ in reversed(hooked):
        if id(p) in reduced:
            compat.run_accumulation_hooks(p)
