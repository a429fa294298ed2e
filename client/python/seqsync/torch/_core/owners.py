"""Finds out who averages the gradient of a parameter: seqsync, DDP, FSDP2 or DeepSpeed."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from seqsync import _launch
from seqsync.errors import UnsupportedError
from seqsync.torch import _compat

_reduced: weakref.WeakKeyDictionary[nn.Module, set[int]] = weakref.WeakKeyDictionary()  # by DDP
_has_owner = WeakIdKeyDictionary()  # by parameter


def replicated_parameters(module: nn.Module, world_size: int) -> dict[str, nn.Parameter]:
    """The parameters of `module` that every rank holds whole, by name."""
    managed: set[int] = set()
    for child, ranks, tensors in _compat.fsdp_parameters(module):
        if ranks != world_size:
            raise UnsupportedError(
                f"FSDP shards {type(child).__name__} over {ranks} of {world_size} ranks; "
                "pass fully_shard a mesh of all ranks"
            )
        managed |= tensors
    if not managed and _compat.is_marked_by_fsdp(module.modules()):
        raise UnsupportedError(
            "the model is sharded by FullyShardedDataParallel (FSDP1), or by fully_shard on a "
            "module around it; use fully_shard (FSDP2), and pass seqsync the outermost module "
            "that it was given"
        )
    # `torch.func.functional_call` puts other tensors in the place of parameters.
    own = {name: p for name, p in module.named_parameters() if id(p) not in managed and p.is_leaf}
    for name, parameter in own.items():
        if hasattr(parameter, "ds_id"):
            raise UnsupportedError(
                f"parameter {name} is sharded by DeepSpeed ZeRO-3; use fully_shard (FSDP2), or "
                "ZeRO-2 with average_gradients=False"
            )
        if hasattr(parameter, "device_mesh"):
            raise UnsupportedError(
                f"parameter {name} is a DTensor that no FSDP module inside the model manages; "
                "remove tensor parallelism, or pass seqsync the module that fully_shard was given"
            )
    return own


def averaged_by_ddp(world_size: int) -> set[int]:
    """The ids of the parameters of the DDP module whose forward pass is running, if any."""
    ddp = _compat.running_ddp()
    if ddp is None:
        return set()
    if ddp.process_group.size() < world_size:
        raise UnsupportedError(
            f"DDP averages over {ddp.process_group.size()} of {world_size} ranks; give it the "
            "group of all ranks, or remove it"
        )
    if ddp not in _reduced:
        _reduced[ddp] = set(map(id, _compat.reduced_parameters(ddp)))
    return _reduced[ddp]


def is_in_zero(parameters: list[nn.Parameter]) -> bool:
    """Whether DeepSpeed's ZeRO-1 or ZeRO-2 has taken on `parameters`."""
    return any(hasattr(p, "param_idx_in_group") for p in parameters)


def _tensors(value: Any, depth: int = 2) -> Iterator[Tensor]:
    """Also those in the attributes of objects, such as the layers of a KV cache."""
    for leaf in _compat.tree_leaves(value):
        if isinstance(leaf, Tensor):
            yield leaf
        elif depth and not isinstance(leaf, nn.Module):
            yield from _tensors(dict(getattr(leaf, "__dict__", {})), depth - 1)


def upstream(inputs: Any) -> list[Tensor]:
    """The leaves of the graphs that led to the tensors in `inputs`."""
    tensors = list(_tensors(inputs))
    leaves, nodes, seen = list(tensors), [x.grad_fn for x in tensors], set()
    while nodes:
        node = nodes.pop()
        if node is not None and node not in seen:
            seen.add(node)
            leaves += [node.variable] if hasattr(node, "variable") else []
            nodes += [earlier for earlier, _ in node.next_functions]
    return leaves


def claim(parameters: Iterable[Tensor]) -> None:
    """Notes that a context averages `parameters`."""
    for p in parameters:
        _has_owner[p] = True


def without_owner(parameters: Iterable[Tensor]) -> list[nn.Parameter]:
    """The trainable ones that no context, DDP module or FSDP module in this process has."""
    plain = {id(p): p for p in parameters if type(p) is nn.Parameter and p.requires_grad}
    if new := [p for p in plain.values() if p not in _has_owner]:
        wrapped: set[int] = set()
        for x in gc.get_objects() if _launch.distributed() else ():  # slow, but rare
            if issubclass(type(x), DistributedDataParallel) or (
                issubclass(type(x), nn.Module) and _compat.is_marked_by_fsdp([x])
            ):
                wrapped.update(map(id, x.parameters()))
                wrapped.update(*(tensors for _, _, tensors in _compat.fsdp_parameters(x)))
        for p in new:
            _has_owner[p] = id(p) in wrapped
    return [p for p in plain.values() if not _has_owner[p]]
