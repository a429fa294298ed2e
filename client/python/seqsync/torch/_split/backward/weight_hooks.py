"""Runs the script's hooks on weights once, with the gradients of the plain run.

    p.register_post_accumulate_grad_hook(begin_average)     # must not run in each turn

The hooks are muted while turns run, and each turn's gradients are summed on its owner. At the end
of the script's backward pass, autograd gets each weight's sum, and runs the hooks as usual. Their
order is fixed, since they may begin collectives with a group that has run whole.

ZeRO takes each turn's gradients away at once. There, `register_hook` sees the owner's whole
gradient in its turn, and only the owner keeps what it does to the script's variables.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _packages
from seqsync.torch._internals import compat, tree
from seqsync.torch._models.call.hooks import any_of_script, is_of_script
from seqsync.torch._split.backward import parking
from seqsync.torch._split.backward.parking import ParkedGradients

_OF_SEQSYNC = ("seqsync.",)
_with_kept_gradient = WeakIdKeyDictionary()  # the weights whose hooks have left them one; a set


class HookedWeight(NamedTuple):
    """Holds a weight, and PyTorch's tables with its hooks."""

    weight: Tensor
    tables: list[dict[int, Any]]


def find(weights: Iterable[Tensor], with_nodes: bool) -> list[HookedWeight]:
    """Returns the `weights` that have a hook of the script, or with `with_nodes` their nodes."""
    trainable = [p for p in weights if isinstance(p, nn.Parameter) and p.requires_grad]
    tables = [compat.gradient_hook_tables(p, with_nodes) for p in trainable]
    if not _has_hook_of_script(itertools.chain.from_iterable(tables)):
        return []
    return [x for x in map(HookedWeight, trainable, tables) if _has_hook_of_script(x.tables)]


def _has_hook_of_script(tables: Iterable[dict[int, Any]]) -> bool:
    return any_of_script([hook for table in tables for hook in table.values()], _OF_SEQSYNC)


def on_gradients(module: nn.Module) -> list[object]:
    """Returns the functions that the script has given to `register_hook` of a weight."""
    hooks = (hook for p in tree.parameters(module) for hook in compat.hooks_of(p))
    return [hook for hook in hooks if is_of_script(hook, _packages.ZERO_HOOKS)]


def obstacle_in_zero(module: nn.Module) -> str | None:
    """Returns the reason if a hook reads `.grad`, of which a turn has only this rank's part."""
    for name, p in module.named_parameters() if torch.is_grad_enabled() else ():
        if any(
            is_of_script(hook, _packages.ZERO_HOOKS) for hook in compat.hooks_after_accumulation(p)
        ):
            return f"under ZeRO, the hook on {name} would see partial gradients; use register_hook"
    return None


def _is_of_script(hook: object) -> bool:
    return is_of_script(hook, _OF_SEQSYNC)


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
def postponed(hooked: Sequence[HookedWeight], may_free: bool) -> Iterator[None]:
    """Surrounds the script's backward pass, and runs the hooks at its end.

    With `may_free`, a hook may step the optimizer, so that the GPU never has all gradients. They
    then wait in host memory, until the hooks are seen to keep them.
    """
    weights = list({id(p): p for p, _ in hooked}.values())
    freed = [p for p in weights if may_free and _may_be_freed(p)]
    with ParkedGradients(weights) as earlier:
        with muted(hooked), parking.offloading(freed):
            yield
            reached = [p for p in weights if parking.gradient_of(p) is not None]
            with torch.enable_grad():
                roots = [compat.raw_apply(_Delivery)(p, earlier) for p in reached]
            others = [p for p in weights if parking.gradient_of(p) is None]
            parking.drop_gradients(reached)
        for p in others:
            earlier.restore(p)
        if roots:  # in one pass, since a hook may queue work for the end of that pass
            torch.autograd.backward(roots)
    for p in freed:
        if p.grad is not None:
            _with_kept_gradient[p] = None


def _may_be_freed(p: Tensor) -> bool:
    return bool(compat.hooks_after_accumulation(p)) and p not in _with_kept_gradient


class _Delivery(torch.autograd.Function):
    """Takes the present gradient of a weight, and passes it to that weight in a backward pass."""

    @staticmethod
    def forward(ctx: Any, p: Tensor, earlier: ParkedGradients) -> Tensor:
        ctx.parts = p, parking.gradient_of(p), earlier
        return p.new_zeros((), dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, None]:
        p, grad, earlier = vars(ctx).pop("parts")
        earlier.restore(p)  # only now, so that the GPU never has two sets of gradients
        return grad.to(p.device), None


@contextlib.contextmanager
def postponed_in_fsdp(hooked: Sequence[HookedWeight]) -> Iterator[None]:
    """Likewise under FSDP2, which itself calls the hooks of a shard after each reduction."""
    reduced: set[int] = set()
    with muted(hooked, lambda p: reduced.add(id(p))):
        yield
    for p, _ in reversed(hooked):
        if id(p) in reduced:
            compat.run_accumulation_hooks(p)
