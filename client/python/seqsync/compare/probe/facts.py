"""What a rank can say of itself: its precision, memory and versions, and what seqsync has split."""

from __future__ import annotations

import gc
import os
import platform
import sys
from collections.abc import Collection, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from seqsync.compare.probe import _memory
from seqsync.compare.records import RankRecord, SplitModel

_LIBRARIES = (
    "seqsync torch transformers diffusers accelerate deepspeed peft trl lightning "
    "pytorch_lightning flash_attn"
).split()
_GATHERS_MAX = 3


def new_record() -> RankRecord:
    has_group = dist.is_available() and dist.is_initialized()
    return RankRecord(
        rank=dist.get_rank() if has_group else 0,
        world_size=dist.get_world_size() if has_group else 1,
        pid=os.getpid(),
        variable=os.environ.get("SEQSYNC_SPLIT", ""),
        versions=_versions(),
    )


def _versions() -> dict[str, str]:
    versions = {"python": platform.python_version()}
    for name in _LIBRARIES:
        if version := getattr(sys.modules.get(name), "__version__", None):
            versions[name] = str(version)
    if _memory.used_gpus():
        versions["cuda"] = str(torch.version.cuda or torch.version.hip)
        if dist.is_available() and dist.is_nccl_available():
            versions["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))
    return versions


def wait_for_gpu() -> None:
    for gpu in _memory.used_gpus():
        torch.cuda.synchronize(gpu)


def lowest_precision(autocast_types: Collection[torch.dtype]) -> str:
    """Looks at all weights, since the optimizer has neither frozen ones nor copies in 16 bits.

    The verdict rests on this only if the plain run's graphs hide their types. An unused weight in
    16 bits then widens its limits, and one that `gc.freeze()` hides may narrow them. Nothing
    catches either, but the report has the assumed precision as "rounding_precision".
    """
    tensors = [x for x in gc.get_objects() if issubclass(type(x), Tensor)]
    weights = [x for x in tensors if isinstance(x, nn.Parameter)]
    return precision_of(autocast_types, weights)


def precision_of(other_types: Collection[torch.dtype], weights: Collection[Tensor]) -> str:
    types = {*other_types, *(x.dtype for x in weights)}
    if torch.bfloat16 in types:
        return "bfloat16"
    if torch.float16 in types:
        return "float16"
    if torch.float64 in types and torch.float32 not in types:
        return "float64"
    has_convolutions = any(x.ndim > 2 for x in weights)
    return "tf32" if _memory.used_gpus() and _allows_tf32(has_convolutions) else "float32"


def _allows_tf32(has_convolutions: bool) -> bool:
    products = torch.backends.cuda.matmul
    cudnn = torch.backends.cudnn
    if hasattr(cudnn, "conv"):  # PyTorch 2.9; the older switches raise if these have been set
        in_products = products.fp32_precision == "tf32"
        in_convolutions = cudnn.conv.fp32_precision == "tf32"
    else:
        in_products = products.allow_tf32
        in_convolutions = cudnn.allow_tf32
    return bool(in_products or (has_convolutions and in_convolutions))


def update_split(record: RankRecord) -> None:
    """Asks seqsync only if the run has loaded it."""
    if links := sys.modules.get("seqsync.torch._transport.gpu_links"):
        record.links = dict(links.measured)
    if ddp_group := sys.modules.get("seqsync.torch._split.backward.ddp_group"):
        record.codec_obstacles = sorted(ddp_group.codec_obstacles())
    if watched := sys.modules.get("seqsync.torch._split.model.watched"):
        kept = (model.weights.kept_gradients for model in watched.models())
        record.kept_gradient_bytes, record.kept_gradient_text = max(
            filter(None, kept), default=(0, "")
        )
    if not (turns := sys.modules.get("seqsync.torch._split.adapter.adapter")):
        return
    reports = turns.reports()
    if record.variable:
        contexts = [adapter.context for adapter, report in reports if report.batches.split]
        record.rounding_precision = precision_of_split(contexts, (x.module for x in contexts))
    record.models = []
    for adapter, report in reports:
        module = adapter.context.module
        has_other_masks = adapter.context.runtime.dropout.has_other_masks
        model = split_model(module, adapter.record, report, report.batches, has_other_masks)
        record.models.append(model)


def precision_of_split(contexts: Iterable[Any], modules: Iterable[nn.Module]) -> str:
    """Any part of a split call may round differently, also a frozen one or a teacher's."""
    types = {layer.dtype for x in contexts for layer in x.runtime.jobs.layers}
    return precision_of(types, [weight for x in modules for weight in x.parameters()])


def split_model(
    module: nn.Module, steps: Any, report: Any, batches: tuple[int, int], has_other_masks: bool
) -> SplitModel:
    """Takes a model's `StepRecord` with its `report`, and the numbers of split and whole calls."""
    return SplitModel(
        name=type(module).__name__,
        is_trained=steps.has_split_training,
        split_batches=batches[0],
        whole_batches=batches[1],
        flops_share=report.split_share,
        activation_share=report.activation_share,
        gathers=[tuple(gather) for gather in report.gathers[:_GATHERS_MAX]],
        has_other_masks=has_other_masks,
    )
