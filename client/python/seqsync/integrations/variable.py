"""Parallelizes a Trainer as SEQSYNC_CP_SIZE says. `_startup.py` calls this before each use."""

from __future__ import annotations

import logging
from typing import Any

from torch import nn

import seqsync.torch
from seqsync.errors import Error

_log = logging.getLogger("seqsync")


def attach(trainer: Any, value: str) -> None:
    """`value` is that of the variable. Collective the first time for each trainer."""
    if hasattr(trainer, "_seqsync_variable"):
        return
    if any(map(_is_parallelized, trainer.model.modules())):
        _report(trainer, f"SEQSYNC_CP_SIZE={value} is ignored, since the script calls parallelize")
        trainer._seqsync_variable = None
        return
    cp_size = _cp_size(value, trainer.accelerator.state.num_processes)
    seqsync.torch.parallelize(trainer, cp_size=cp_size)
    trainer._seqsync_variable = cp_size
    _report(trainer, _summary(trainer, cp_size))


def _cp_size(value: str, processes: int) -> int:
    if not value.strip().isdecimal() or int(value) == 0:
        raise Error(
            f"SEQSYNC_CP_SIZE is {value!r}; set it to the number of ranks that share a batch, "
            "such as 4, or unset it",
            "CONFIG",
        )
    cp_size = int(value)
    if processes == 1 and cp_size > 1:
        raise Error(
            f"SEQSYNC_CP_SIZE is {cp_size}, but Trainer sees only one process; launch with "
            f"torchrun --nproc-per-node {cp_size}, and on CPUs set use_cpu=True",
            "CONFIG",
        )
    if processes % cp_size:
        raise Error(
            f"SEQSYNC_CP_SIZE is {cp_size}; it must divide the number of ranks, {processes}",
            "CONFIG",
        )
    return cp_size


def _is_parallelized(module: nn.Module) -> bool:
    try:
        seqsync.torch.unsplit(module)  # has no effect until it is entered
    except Error:
        return False
    return True


def _summary(trainer: Any, cp_size: int) -> str:
    groups = trainer.accelerator.state.num_processes // cp_size
    batch = trainer.args.train_batch_size
    if trainer.accelerator.split_batches:
        batch //= groups
    steps = trainer.args.gradient_accumulation_steps
    return (
        f"SEQSYNC_CP_SIZE={cp_size} parallelized {type(trainer).__name__} with "
        f"{type(trainer.model).__name__}; global batch size {batch * groups * steps} "
        f"(batch {batch} x groups {groups} x accumulation {steps})"
    )


def _report(trainer: Any, text: str) -> None:
    if trainer.accelerator.is_main_process:
        _log.warning("seqsync: %s", text)  # Python hides lower levels by default.
