"""Parallelizes a Trainer as SEQSYNC_CP_SIZE says. `_startup.py` calls this before each use."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from torch import nn

import seqsync.torch
from seqsync import _option_variables
from seqsync.errors import Error
from seqsync.integrations import accelerate, group_size
from seqsync.integrations.trainer import _MODELS, adapt

_log = logging.getLogger("seqsync")


def attach(trainer: Any, value: str, compare_ranks: Callable[[], None]) -> None:
    """Collective the first time for each trainer and each model.

    `value` is that of the variable. `compare_ranks` raises unless all ranks have the same one.
    """
    if hasattr(trainer, "_seqsync_variable"):
        # A subclass that builds a loader in `__init__` may get its reference model afterwards.
        for model in _models(trainer):
            if trainer._seqsync_variable and not _is_parallelized(model):
                _parallelize(model, trainer.accelerator, trainer._seqsync_variable)
        return
    if any(map(_is_parallelized_by_script, _models(trainer))):
        trainer._seqsync_variable = None
        _report(trainer, f"SEQSYNC_CP_SIZE={value} is ignored, since the script calls parallelize")
        _option_variables.warn_if_overruled()
        return
    compare_ranks()
    _option_variables.warn_of_unused_sums("it needs SEQSYNC_SPLIT in place of SEQSYNC_CP_SIZE")
    cp_size = group_size("SEQSYNC_CP_SIZE", value, trainer.accelerator.state.num_processes)
    adapt(trainer, lambda model: _parallelize(model, trainer.accelerator, cp_size))
    trainer._seqsync_variable = cp_size
    _report(trainer, _summary(trainer, cp_size))


def _models(trainer: Any) -> list[nn.Module]:
    candidates = (getattr(trainer, name, None) for name in _MODELS)
    return [model for model in candidates if isinstance(model, nn.Module)]


def _parallelize(model: nn.Module, accelerator: Any, cp_size: int) -> None:
    if _is_parallelized(model):  # for an earlier trainer, which had another accelerator
        accelerate.attach(accelerator, model)
    else:
        options = _option_variables.memory_options()
        seqsync.torch.parallelize(model, accelerator=accelerator, cp_size=cp_size, **options)
        # A copy stays parallelized, and so does the base model that PEFT returns after merging.
        for module in model.modules():
            vars(module)["_seqsync_by_variable"] = True


def _is_parallelized_by_script(model: nn.Module) -> bool:
    is_marked = any("_seqsync_by_variable" in vars(module) for module in model.modules())
    return _is_parallelized(model) and not is_marked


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
