"""Finds out who averages the gradient of a parameter: seqsync, DDP or FSDP2."""

from __future__ import annotations

import gc
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from seqsync import _launch
from seqsync.errors import UnsupportedError
from seqsync.torch import _compat


def own_parameters(module: nn.Module, world_size: int) -> dict[str, nn.Parameter]:
    """The parameters of `module` that every rank holds whole, by name."""
    managed: set[int] = set()
    for child, ranks, tensors in _compat.fsdp_parameters(module):
        if ranks != world_size:
            raise UnsupportedError(
                f"FSDP shards {type(child).__name__} over {ranks} of {world_size} ranks; "
                "pass fully_shard a mesh of all ranks"
            )
        managed |= tensors
    if not managed and _compat.is_marked_by_fsdp(module):
        raise UnsupportedError(
            "the model is sharded by FullyShardedDataParallel (FSDP1), or by fully_shard on a "
            "module around it; use fully_shard (FSDP2), and pass seqsync the outermost module "
            "that it was given"
        )
    own = {name: p for name, p in module.named_parameters() if id(p) not in managed}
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
    named = ddp.module.named_parameters()
    return {id(p) for name, p in named if name not in ddp.parameters_to_ignore}


def upstream_parameters(inputs: Any) -> list[nn.Parameter]:
    """The parameters that the tensors in `inputs` were computed from."""
    tensors = [x for x in _compat.tree_leaves(inputs) if isinstance(x, Tensor)]
    leaves, nodes, seen = list(tensors), [x.grad_fn for x in tensors], set()
    while nodes:
        node = nodes.pop()
        if node is not None and node not in seen:
            seen.add(node)
            leaves += [node.variable] if hasattr(node, "variable") else []
            nodes += [earlier for earlier, _ in node.next_functions]
    return list({id(p): p for p in leaves if type(p) is nn.Parameter and p.requires_grad}.values())


def wrapped_parameters() -> set[int]:
    """The ids of the parameters of all DDP and FSDP modules in this process. This is slow."""
    found: set[int] = set()
    for x in gc.get_objects() if _launch.distributed() else ():
        if issubclass(type(x), DistributedDataParallel):
            found |= set(map(id, x.parameters()))
        elif issubclass(type(x), nn.Module) and _compat.is_marked_by_fsdp(x):
            found.update(*(tensors for _, _, tensors in _compat.fsdp_parameters(x)))
    return found
