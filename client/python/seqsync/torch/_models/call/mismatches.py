"""Tells apart the mistakes by which the ranks of a group make different calls.

    if rank == 0: validate(model)       # while the others train, wait, or have left
    if rank == 0: torch.rand(1)         # they shuffle differently from then on
    DistributedSampler(dataset)         # they load different samples

These functions run only after a call has failed or the ranks have been found to differ.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import nn

from seqsync.errors import Error, may_be_from_unequal_calls
from seqsync.torch._core import streams
from seqsync.torch._core.context import Context
from seqsync.torch._internals import tree
from seqsync.torch._models.call import frameworks
from seqsync.torch._sharded.interop import block
from seqsync.torch._transport.group import Group

_ALONE = (
    "to validate or sample on one rank alone, put its calls inside "
    "`with seqsync.torch.unsplit(model)`"
)


class Modes(NamedTuple):
    """How a rank calls a module."""

    has_gradients: bool
    training: bytes  # the flag of each submodule

    @classmethod
    def of(cls, module: nn.Module) -> Modes:
        return cls(torch.is_grad_enabled(), bytes([bool(x.training) for x in tree.modules(module)]))


def compare_modes(group: Group, module: nn.Module, modes: Modes) -> str | None:
    """Raises if only some ranks have gradients, and says if only some train. Collective."""
    by_rank = dict(
        enumerate(group.objects((modes, _evaluating(module))), group.transport.first_rank)
    )
    with_gradients = [rank for rank, (each, _) in by_rank.items() if each.has_gradients]
    without = [rank for rank in by_rank if rank not in with_gradients]
    if with_gradients and without:
        raise Error(
            f"rank {without[0]} calls the model under no_grad, while rank {with_gradients[0]} "
            f"calls it with gradients; {_ALONE}",
            "BATCH_MISMATCH",
        )
    for rank, (_, paths) in by_rank.items():
        for other, (_, other_paths) in by_rank.items():
            if only_here := paths - other_paths:
                return (
                    f"rank {rank} has {min(only_here) or 'the model'} in eval() mode, while rank "
                    f"{other} trains it; call train() and eval() on all ranks, and {_ALONE}"
                )
    return None


def _evaluating(module: nn.Module) -> set[str]:
    return {path for path, x in module.named_modules() if not x.training}


def explain_inputs(context: Context, module: nn.Module) -> str:
    """Returns the likely cause of inputs that differ, and its remedy. Collective."""
    runtime = context.runtime
    has_own_streams = streams.differ(runtime.group, runtime.device)
    if block.covering(module):
        remedy = (
            "pass the same input on every rank, or if each rank has its own sample, make the "
            "call inside seqsync.torch.unsplit(model) instead"
        )
    elif _trains(module):
        remedy = frameworks.same_batch(context)
    else:  # the other ranks may be at another call without gradients
        remedy = f"{frameworks.same_batch(context)}; {_ALONE}"
    if not has_own_streams:
        return remedy
    return (
        "their random states differ too. If one rank alone has drawn a number or iterated over a "
        "DataLoader, call seqsync.torch.share_random_state(model) on all ranks after that. If they "
        f"seed their loaders differently or not at all, give them one seed. Otherwise, {remedy}"
    )


def _trains(module: nn.Module) -> bool:
    return torch.is_grad_enabled() and module.training


def explain_absence(error: Error, module: nn.Module, is_submodule: bool) -> str | None:
    """Returns a better message for an `error` at the start of a call, if there is one."""
    if not may_be_from_unequal_calls(error):
        return None
    name = type(module).__name__
    if is_submodule and block.covering(module):
        return f"{error}; inside seqsync.torch.split, all ranks must call {name} together"
    if is_submodule:
        return (
            f"{error}; a call of {name} with gradients is split, so all ranks must make it; on "
            "one rank alone, call it inside torch.no_grad() or seqsync.torch.unsplit(model)"
        )
    if _trains(module):
        return None
    if error.code == "WORKER_LOST":
        cause, _, _ = str(error).partition("; ")
        return f"{cause}, but a call of {name} needs all ranks, also in evaluation; {_ALONE}"
    if error.code == "TIMEOUT":
        return f"{error}; {_ALONE}"
    return None
