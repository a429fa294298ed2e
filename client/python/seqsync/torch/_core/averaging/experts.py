"""Expert parallelism: which weights differ between the ranks, and whether their mean is right.

Each rank holds some experts of a layer, and the layer sends every token to its experts' ranks. The
gradient of an expert is then a sum over the ranks that have sent it tokens. seqsync's ranks differ
in their tokens as those of data parallelism do. So the script's own averaging is right if it covers
all ranks, and divides as it does for the other weights.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import tree
from seqsync.torch._internals.compat import FsdpParameter

SHARD_REMEDY = "shard the weights with FSDP2 and the tokens with cp_size"
MARK_REMEDY = (
    "call seqsync.torch.register_rule(layer, '...* -> ...*', in_place=True) before parallelize, on "
    "the layer that exchanges the tokens"
)


def mark(module: nn.Module, pattern: str) -> None:
    """Notes that `module` runs on each rank's own tokens, as `pattern` says."""
    vars(module)["_seqsync_pattern"] = pattern


def pattern_of(module: nn.Module) -> str | None:
    """Returns the pattern of a marked module, or of experts that transformers has distributed."""
    attributes = vars(module)
    if "_seqsync_pattern" in attributes:
        return str(attributes["_seqsync_pattern"])
    # Their arguments are the tokens, and the indices and weights of each token's experts.
    return "...*, ...*, ...* -> ...*" if attributes.get("_is_expert_parallel") else None


def layers_of(model: nn.Module) -> list[nn.Module]:
    return [
        module
        for module in tree.modules(model)
        if "_seqsync_pattern" in (attributes := vars(module)) or "_is_expert_parallel" in attributes
        if pattern_of(module)
    ]


def is_expert(parameter: Tensor) -> bool:
    """Whether DeepSpeed or Megatron has divided a layer's experts, and this is one rank's."""
    is_alone = getattr(parameter, "group_name", None) == "ep_size_1"  # DeepSpeed marks those too
    return getattr(parameter, "allreduce", True) is False and not is_alone


def plain_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Returns this rank's experts that are ordinary parameters. seqsync leaves them alone."""
    return [p for layer in layers_of(model) for p in layer.parameters() if is_expert(p)]


def check_meshes(model: nn.Module, sharded: Iterable[FsdpParameter], world_size: int) -> None:
    """Raises unless FSDP2, with the exchange of the experts, averages over all ranks."""
    others: list[FsdpParameter] = []
    partial: list[FsdpParameter] = []
    for entry in sharded:
        (others if entry.ranks == world_size else partial).append(entry)
    if not partial:
        return
    in_layers = {inner for layer in layers_of(model) for inner in layer.modules()}
    divisor = next((x.divisor for x in others), None) or world_size
    for entry in partial:
        _check_divided_by_experts(entry, entry.owner in in_layers, world_size)
        if (entry.divisor or entry.ranks) != divisor:
            raise UnsupportedError(
                f"FSDP divides the gradients of {type(entry.module).__name__} by "
                f"{entry.divisor or entry.ranks:g}, but they come from the tokens of all ranks, "
                f"and the other weights' are divided by {divisor:g}; call "
                f"set_gradient_divide_factor({divisor:g}) on that module"
            )


def _check_divided_by_experts(entry: FsdpParameter, is_marked: bool, world_size: int) -> None:
    """The axes of the parameter's mesh that FSDP does not have must each divide its experts."""
    name = type(entry.module).__name__
    text = f"FSDP shards {name} over {entry.ranks} of {world_size} ranks"
    parameter: Any = entry.sharded
    if parameter.device_mesh.size() != world_size:
        raise UnsupportedError(
            f"{text}; pass fully_shard a mesh of all ranks. In place of tensor or pipeline "
            f"parallelism, {SHARD_REMEDY}"
        )
    further = parameter.placements[entry.mesh.ndim :]
    if not all(placement.is_shard(0) for placement in further):
        raise UnsupportedError(
            f"{text}, and tensor parallelism over the others, which seqsync does not support; "
            f"{SHARD_REMEDY}"
        )
    if not is_marked:
        raise UnsupportedError(
            f"{text}, and divides it further. If that is expert parallelism, {MARK_REMEDY}. "
            f"In place of tensor parallelism, {SHARD_REMEDY}"
        )


def _distributed_config(module: nn.Module) -> object:
    """A plain model may have the configuration of one that transformers has distributed."""
    is_distributed = "_mesh_manager" in vars(module)
    return getattr(module.config, "distributed_config", None) if is_distributed else None


def check_no_other_parallelism(model: nn.Module) -> None:
    """Refuses the tensor and pipeline parallelism that a library says it has applied."""
    for module in model.modules():
        config = _distributed_config(module)
        is_pipeline = (
            type(module).__name__ == "PipelineModule" and getattr(module, "num_stages", 1) > 1
        )
        if is_pipeline or getattr(config, "pp_size", None) not in (None, 1):
            kind = "pipeline"
        elif getattr(config, "tp_size", None) not in (None, 1):
            kind = "tensor"
        else:
            continue
        raise UnsupportedError(
            f"{type(module).__name__} uses {kind} parallelism, which seqsync does not support; "
            f"{SHARD_REMEDY}"
        )
