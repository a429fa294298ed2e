"""Recognizes the training framework that calls a model."""

from __future__ import annotations

import sys
import traceback

from torch import nn

from seqsync.torch import _compat
from seqsync.torch._core.context import Context
from seqsync.torch._core.internal import Control

_CALLS = {
    "transformers.trainer": "under Trainer or TRL, call seqsync.torch.parallelize(trainer) before "
    "train(), in place of parallelize(model)",
    "lightning.fabric": "under Fabric, pass use_distributed_sampler=False to setup_dataloaders()",
    "pytorch_lightning": "under Lightning, import lightning.pytorch and not pytorch_lightning, and "
    "pass strategy=SeqSyncStrategy() from seqsync.integrations.lightning",
    "lightning": "under Lightning, pass strategy=SeqSyncStrategy() from "
    "seqsync.integrations.lightning, in place of parallelize(model)",
    "accelerate": "under accelerate, call seqsync.torch.parallelize(model, "
    "accelerator=accelerator) before accelerator.prepare()",
}


def _callers() -> list[str]:
    return [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None)]


def scales_own_loss(*models: nn.Module) -> bool:
    """Whether the caller is Trainer, accelerate or DDP, which expect each rank's own loss."""
    sources = "transformers.trainer", "trl.", "accelerate.", "deepspeed.runtime"
    return bool(
        _compat.running_ddp()
        or any(hasattr(model, "_is_accelerate_prepared") for model in models)
        or any(name.startswith(sources) for name in _callers())
    )


def same_batch(context: Context) -> str:
    """The remedy for batches that differ."""
    state, has_groups = sys.modules.get("accelerate.state"), Control(context).groups[1] > 1
    callers = _callers() + ["accelerate"] * bool(state and state.is_initialized())
    who = "the ranks of a group" if has_groups else "every rank"
    alone = "put calls of one rank alone inside `with seqsync.torch.unsplit(model)`"
    if any(name.startswith("lightning.pytorch") for name in callers):  # which is built on Fabric
        callers = ["lightning"]
    for source, call in _CALLS.items():
        if any(name.startswith(source) for name in callers):
            return (
                f"{who} must pass the same whole batch: {call}; with that, seed the loading of "
                f"data by seqsync.torch.data_parallel_rank(model) and not by the rank, and {alone}"
            )
    how = (
        "give the sampler seqsync.torch.data_parallel_rank(model) and data_parallel_size(model)"
        if has_groups
        else "pass it per_rank_batches=True if each rank loads its own samples"
    )
    return (
        f"{who} must pass the same whole batch: call parallelize before drawing data, {how}, "
        f"and {alone}"
    )
