"""Finds out who averages the gradient of a parameter: seqsync, DDP, FSDP2 or DeepSpeed."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.weak import WeakIdKeyDictionary

from seqsync._graphs import walk
from seqsync._launching import launch
from seqsync.errors import UnsupportedError
from seqsync.torch._core.averaging import experts
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat, fsdp1, tree

# Attributes of a parameter of which each rank has a shard, or its own expert.
_MARKERS = (
    "tensor_model_parallel",  # Megatron, and DeepSpeed's AutoTP
    "model_parallel",  # GPT-NeoX
    "ep_group",  # ColossalAI's experts
    "dist_layout",  # its tensor parallelism
    "shard_fn",  # likewise, for fused layers
    "expert",  # FairScale
)

_reduced: weakref.WeakKeyDictionary[nn.Module, set[int]] = weakref.WeakKeyDictionary()  # by DDP
_has_owner = WeakIdKeyDictionary()  # by parameter


def replicated_parameters(module: nn.Module, world_size: int) -> dict[str, nn.Parameter]:
    """Returns the parameters of `module` that every rank holds whole, by name."""
    managed = _managed_by_fsdp(module, world_size)
    managed.update(map(id, experts.plain_parameters(module)))
    replicated = {}
    for name, parameter in tree.named_parameters(module).items():
        if is_partitioned(parameter):
            _check_partitioned_over_all(name, parameter, world_size)
        # `torch.func.functional_call` puts other tensors in the place of parameters.
        elif id(parameter) not in managed and parameter.is_leaf:
            _check_not_sharded(name, parameter)
            replicated[name] = parameter
    return replicated


def _managed_by_fsdp(module: nn.Module, world_size: int) -> set[int]:
    """Returns the ids of the parameters that FSDP averages. Only SEQSYNC_SPLIT takes FSDP1."""
    if fsdp1.is_accepted(module):
        return set(map(id, filter(fsdp1.is_managed, tree.parameters(module))))
    sharded = list(compat.fsdp_parameters(module))
    experts.check_meshes(module, sharded, world_size)
    managed = {key for entry in sharded for key in entry.ids}
    if not managed and compat.is_marked_by_fsdp(tree.modules(module)):
        raise UnsupportedError(
            "the model is sharded by FullyShardedDataParallel (FSDP1), or by fully_shard on a "
            "module around it; use fully_shard (FSDP2), and pass seqsync the outermost module "
            "that it was given"
        )
    return managed


def is_partitioned(parameter: Tensor) -> bool:
    """Whether ZeRO-3 has `parameter`, which is then empty unless its module is running."""
    return hasattr(parameter, "ds_id")


def uses_zero_3(module: nn.Module) -> bool:
    return any(map(is_partitioned, tree.parameters(module)))


def has_sharded_weights(module: nn.Module) -> bool:
    """Whether FSDP, ZeRO-3 or expert parallelism has parameters of `module`, with gradients."""
    return has_gathered_weights(module) or bool(experts.plain_parameters(module))


def has_gathered_weights(module: nn.Module) -> bool:
    return compat.is_marked_by_fsdp(tree.modules(module)) or uses_zero_3(module)


def full_shape(parameter: Tensor) -> torch.Size:
    """Returns the shape of `parameter`, even while ZeRO-3 has released its values."""
    return getattr(parameter, "ds_shape", parameter.shape)


def shaped_weights(module: nn.Module, recurse: bool = True) -> list[tuple[torch.Size, Tensor]]:
    """Returns the full shape of each weight, with the parameter that stores it or a shard of it."""
    modules = module.modules() if recurse else [module]
    flattened = [each for x in modules for each in fsdp1.flattened_weights(x)]
    others = (p for p in module.parameters(recurse) if not nn.parameter.is_lazy(p))
    return [*flattened, *((full_shape(p), p) for p in others if not fsdp1.is_managed(p))]


def _check_partitioned_over_all(name: str, parameter: Tensor, world_size: int) -> None:
    group = vars(parameter)["ds_process_group"]
    ranks = torch.distributed.get_world_size(group)
    if ranks != world_size:
        raise UnsupportedError(
            f"ZeRO-3 partitions parameter {name} over {ranks} of {world_size} ranks; remove "
            "DeepSpeed's tensor parallelism, MiCS or data_parallel_group"
        )


def _check_not_sharded(name: str, parameter: nn.Parameter) -> None:
    if hasattr(parameter, "device_mesh"):
        raise UnsupportedError(
            f"parameter {name} is a DTensor that no FSDP module inside the model manages; "
            "pass seqsync the module that fully_shard was given. In place of tensor parallelism, "
            + experts.SHARD_REMEDY
        )


def distribution_markers(module: nn.Module, weights: Mapping[str, Tensor]) -> dict[str, str]:
    """Returns the marker of each weight that a library may give other values on each rank."""
    ignored = compat.ignored_by_ddp(module)
    markers = {}
    for name, x in weights.items():
        marker = next((each for each in _MARKERS if vars(x).get(each) not in (None, False)), None)
        if experts.is_expert(x):
            markers[name] = "allreduce=False"
        elif marker:
            markers[name] = f"its attribute {marker}"
        elif name in ignored:
            markers[name] = "DDP is told to ignore it"
    return markers


def averaged_by_ddp(world_size: int) -> set[int]:
    """Returns the ids of the parameters of the DDP module whose forward pass is running, if any."""
    ddp = compat.running_ddp()
    if ddp is None:
        return set()
    if ddp.process_group.size() < world_size:
        raise UnsupportedError(
            f"DDP averages over {ddp.process_group.size()} of {world_size} ranks; give it the "
            "group of all ranks, or remove it"
        )
    if ddp not in _reduced:
        _reduced[ddp] = set(map(id, compat.reduced_parameters(ddp)))
    return _reduced[ddp]


def is_in_zero(parameters: list[nn.Parameter]) -> bool:
    """Whether DeepSpeed's ZeRO-1 or ZeRO-2 has taken on `parameters`."""
    return any(hasattr(p, "param_idx_in_group") for p in parameters)


def upstream(inputs: object) -> list[Tensor]:
    """Returns the tensors in `inputs`, and the leaves of the graphs that led to them."""
    found = list(tensors_of(inputs).values())
    nodes = walk(x.grad_fn for x in found)
    # A node with a `variable` accumulates the gradient of that leaf.
    return found + [node.variable for node in nodes if hasattr(node, "variable")]


def claim(parameters: Iterable[Tensor]) -> None:
    """Notes that a context averages `parameters`."""
    for p in parameters:
        _has_owner[p] = True


def without_owner(parameters: Iterable[Tensor]) -> list[nn.Parameter]:
    """Returns the trainable `parameters` that no context has, nor DDP, FSDP or ZeRO-3."""
    plain = {id(p): p for p in parameters if type(p) is nn.Parameter and p.requires_grad}
    unknown = [p for p in plain.values() if p not in _has_owner]
    if unknown:
        wrapped = _wrapped_parameters()
        for p in unknown:
            _has_owner[p] = id(p) in wrapped
    return [p for p in plain.values() if not (_has_owner[p] or _is_divided(p))]


def _is_divided(parameter: Tensor) -> bool:
    return is_partitioned(parameter) or experts.is_expert(parameter)


def _wrapped_parameters() -> set[int]:
    """Returns the ids of the parameters of all DDP and FSDP modules in this process.

    Nothing leads from a parameter to its DDP, which may be older than the import of seqsync.
    Scanning all objects is slow, but happens at most once for a parameter.

    Nothing checks the result. It misses a wrapper that is built later or hidden by `gc.freeze`,
    whose parameters seqsync may then average too. It includes one that the script never calls,
    whose parameters are then neither averaged nor compared, unless they are in the model.
    """
    wrapped: set[int] = set()
    if not launch.distributed():
        return wrapped
    for candidate in gc.get_objects():
        kind = type(candidate)  # `isinstance` would run the code of proxies
        if not issubclass(kind, nn.Module):
            continue
        if issubclass(kind, DistributedDataParallel) or compat.is_marked_by_fsdp([candidate]):
            wrapped.update(map(id, candidate.parameters()))
            for entry in compat.fsdp_parameters(candidate):
                wrapped.update(entry.ids)
    return wrapped
