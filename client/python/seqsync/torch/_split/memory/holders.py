"""Counts the memory that no split shrinks: weights, gradients and optimizer states.

It knows the frozen models too, since a text encoder may outweigh the model that trains.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from seqsync.torch._core import streams
from seqsync.torch._internals import compat, tree
from seqsync.torch._sharded.reporting.activations import storage_of
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.weights import local_tensor
from seqsync.torch._split.state.weight_access import gradients_of

# Both are used as sets.
_modules = WeakIdKeyDictionary()
_optimizers = WeakIdKeyDictionary()


def add_module(module: nn.Module) -> None:
    _modules[module] = None


def add_optimizer(optimizer: object) -> None:
    _optimizers[optimizer] = None


def count(device: torch.device) -> Counter[str]:
    """Returns the bytes on `device` by their holder. Shared memory counts for the first one."""
    sizes: Counter[str] = Counter()
    seen = set()
    for name, values in _holders():
        for x in (local_tensor(x) for x in values if isinstance(x, Tensor)):
            storage = storage_of(x)
            if x.device == device and storage and storage not in seen:
                seen.add(storage)
                sizes[name] += x.untyped_storage().nbytes()
    return +sizes


def device_of_weights() -> torch.device:
    """Returns this rank's GPU, which a script need not make the current one, or else the CPU."""
    devices = (x for x in map(tree.device_of, modules()) if x.type == "cuda")
    return next(devices, None) or streams.device_of(torch.device("cpu"))


def weights() -> list[Tensor]:
    return [p for module in modules() for p in module.parameters()]


def modules() -> list[nn.Module]:
    return [*(model.module for model in watched.models()), *_modules]


def _holders() -> Iterator[tuple[str, Iterable[object]]]:
    for module in modules():
        yield f"weights of {type(module).__name__}", (*module.parameters(), *module.buffers())
    leaves = weights()
    for optimizer in list(_optimizers):
        # ZeRO steps its own copies of the weights.
        stepped = [p for group in optimizer.param_groups for p in group["params"]]
        yield "optimizer state", (*stepped, *compat.tree_leaves(list(optimizer.state.values())))
        leaves += stepped
    yield "gradients", gradients_of(p for p in leaves if p.is_leaf)
