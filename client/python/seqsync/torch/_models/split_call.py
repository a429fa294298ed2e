"""Runs a call split over the ranks, once they have agreed on its batch.

Nothing here divides a tensor. The model runs its own code, and the rules of `_sharded` split its
operators. This file sets up what they need, and hands the outputs back to the script.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from seqsync.torch._models import agreement, hooks, outputs
from seqsync.torch._models.family import Family
from seqsync.torch._models.record import RecordedCall
from seqsync.torch._models.report import largest_gather
from seqsync.torch._models.structure import as_arguments, tensors_of
from seqsync.torch._models.wrap import Wrapping
from seqsync.torch._sharded import foreign, functions, xformers
from seqsync.torch._sharded.call import SplitCall, trusted
from seqsync.torch._sharded.compiled import capture
from seqsync.torch._sharded.entry import entered, wrap_whole
from seqsync.torch._sharded.observer import observing
from seqsync.torch._sharded.plain import watching_plain_tensors
from seqsync.torch._sharded.tensor import Sharded

if TYPE_CHECKING:
    from seqsync.torch._models.adapter import Adapter

_LEAST_SPLIT_SHARE = 0.5  # of the FLOPs of a training call; less draws a warning


def run(
    adapter: Adapter,
    family: Family,
    module: nn.Module,
    batch: agreement.CommonBatch,
    positional: int,
) -> Wrapping:
    """Calls `module` with `batch`, whose first `positional` inputs go by position. Collective."""
    functions.install()
    capture.install()
    xformers.install()
    record = adapter.record
    call = RecordedCall(adapter.context, record)
    call.reads = adapter.reads
    adapter.latest = call
    tensors = list(tensors_of(batch.inputs).values())
    device = _device_of(module, tensors)
    measurement = record.measurement(module)

    with call.running(device), watching_plain_tensors(), observing(measurement):
        hooks.compare(call, adapter.per_rank)
        with trusted(), call.surrounding_hooks(), entered(call):
            result = yield from _forward(call, family, module, batch, positional)
        call.end(_loss_of(result))
        input_bytes = max((x.nbytes for x in tensors if type(x) is not Sharded), default=0)
        result = outputs.complete(call, result, batch.hints.samples, input_bytes)
        outputs.unwrap_state(module)
        agreement.end_call(call, module)

    record.add_split(module, call)
    if measurement:
        record.add_activations(measurement, tensors_of(result).values())
    _warn_if_barely_split(adapter, call, tensors)
    return result


def _device_of(module: nn.Module, inputs: list[Tensor]) -> torch.device:
    """Returns the first accelerator that an input or a parameter is on, or else the CPU."""
    for x in (*inputs, *module.parameters()):
        if x.device.type not in ("cpu", "meta"):
            return x.device
    return torch.device("cpu")


def _forward(
    call: SplitCall,
    family: Family,
    module: nn.Module,
    batch: agreement.CommonBatch,
    positional: int,
) -> Wrapping:
    inputs = {name: _wrap_input(call, x) for name, x in batch.inputs.items()}
    args, kwargs = as_arguments(inputs, positional)
    return (yield from family.forward(module, args, kwargs, batch.hints))


def _wrap_input(call: SplitCall, x: object) -> object:
    """Returns `x` as a whole `Sharded` if it may have tokens, so that an operator can split it."""
    if type(x) is not Tensor:
        for inner in tensors_of(x).values():  # as in a dict, which the model gets as it is
            foreign.expose(inner)
        return x
    foreign.mark_covered(x)
    if x.ndim > 1 and x.is_floating_point():
        return wrap_whole(call, x)
    return x


def _loss_of(result: object) -> Tensor | None:
    loss = result.get("loss") if isinstance(result, dict) else result
    if isinstance(loss, Tensor) and loss.ndim == 0 and loss.is_floating_point():
        return loss
    return None


def _warn_if_barely_split(adapter: Adapter, call: SplitCall, inputs: list[Tensor]) -> None:
    split_share = call.flops["split"] / max(call.flops.total(), 1)
    if split_share >= _LEAST_SPLIT_SHARE or not torch.is_grad_enabled() or call.group.size == 1:
        return
    largest = max((x.shape for x in inputs), key=torch.Size.numel, default=())
    adapter.warn_once(
        f"splits only {split_share:.0%} of its FLOPs, with an input of shape {tuple(largest)}; "
        f"{largest_gather(call)}"
        "seqsync.torch.explain(model) says why, right after such a call"
    )
