"""Finds the reasons for which a rank cannot compute the call of another.

Some show only while a call runs. The first call of a module always stays with its owner, and so
finds them in time.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch import _compat
from seqsync.torch._core import owners
from seqsync.torch._models import hooks
from seqsync.torch._models.separate import graph
from seqsync.torch._models.separate.packing import Snapshot, pack
from seqsync.torch._models.wrap import Arguments


def check_not_sharded(model: nn.Module) -> None:
    if _compat.is_marked_by_fsdp(model.modules()):
        reason = "FSDP needs all ranks in every call of a layer"
    elif owners.is_in_zero(list(model.parameters())) or owners.uses_zero_3(model):
        reason = "DeepSpeed's ZeRO waits for all ranks within the backward pass of a call"
    else:
        return
    raise UnsupportedError(
        f'with per_rank_batches="separate", ranks compute different numbers of calls, but {reason}'
        "; use DDP, with ZeroRedundancyOptimizer to save memory, or per_rank_batches=True"
    )


def in_module(module: nn.Module) -> str | None:
    """Returns the reason if `module` must see only this rank's calls."""
    for place in hooks.count_hooks(module, with_parameters=False):
        if place.path:  # the hooks of the module itself run outside its `forward`
            return f"a hook on the module {place.path} would see the samples of other ranks"
    if any(isinstance(layer, nn.SyncBatchNorm) and layer.training for layer in module.modules()):
        return "SyncBatchNorm needs one call on every rank"
    return None


def _has_generator(module: nn.Module) -> bool:
    kinds: tuple[type, ...] = torch.Generator, random.Random
    if numpy := sys.modules.get("numpy.random"):
        kinds += numpy.Generator, numpy.RandomState
    return any(isinstance(value, kinds) for value in vars(module).values())


class Trial:
    """Watches a call that runs whole."""

    def __init__(self, module: nn.Module, arguments: Arguments) -> None:
        self._module = module
        self._arguments = Snapshot(arguments, "an argument")
        self._collectives = _compat.collectives_begun()
        self._first_number = _compat.next_node_number()

    def obstacle(self, result: object) -> str | None:
        """Returns the reason if the call, which has now returned, could not have been split."""
        try:
            outputs = pack(result, "an output").tensors
            if self._arguments.has_changed():
                return "it changes an argument in place"
        except UnsupportedError as error:
            return str(error)
        if _compat.collectives_begun() != self._collectives:
            return "it calls collectives of torch.distributed"
        if any(map(_has_generator, self._module.modules())):
            return "a module has a random generator of its own"
        if _compat.running_ddp() and self._has_reentrant_checkpoint(outputs):
            return "DDP allows a reentrant checkpoint only one call; pass use_reentrant=False"
        return None

    def _has_reentrant_checkpoint(self, outputs: Iterable[Tensor]) -> bool:
        nodes = graph.nodes_behind((x.grad_fn for x in outputs), self._first_number)
        return any(hasattr(node, "run_function") for node in nodes)
