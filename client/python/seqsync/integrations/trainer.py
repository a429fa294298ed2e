"""`parallelize(trainer)`, for the Trainer of transformers and those of TRL."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable
from importlib.metadata import version
from typing import Any

import torch
from packaging.version import Version  # which transformers needs
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback

import seqsync.torch
from seqsync import _option_variables, _patches
from seqsync.errors import Error, UnsupportedError, warn
from seqsync.integrations import require, trl, wrap_method
from seqsync.integrations.accelerate import skip_first_batches
from seqsync.integrations.collectives import script
from seqsync.integrations.generation import split_predictions, split_rollouts
from seqsync.integrations.max_steps import MaxStepsCheck
from seqsync.torch._models.transformers import trainer_steps

_MODELS = "model", "ref_model", "teacher_model"
_OLDEST = "4.57"  # of transformers


def attach(trainer: Any, **options: Any) -> None:
    """`options` are those of `parallelize`."""
    cp_size = getattr(trainer, "_seqsync_variable", None)  # see variable.py
    if cp_size is None:
        options["accelerator"] = trainer.accelerator
        adapt(trainer, functools.partial(seqsync.torch.parallelize, **options))
        return
    in_force = {**(seqsync.torch.parallelize.__kwdefaults__ or {}), "cp_size": cp_size}
    in_force |= _option_variables.memory_options()
    options["cp_size"] = options["cp_size"] or seqsync.torch.world_size()
    if changed := [name for name, value in options.items() if value != in_force[name]]:
        raise Error(
            f"SEQSYNC_CP_SIZE={cp_size} parallelized this trainer when it first ran or built a "
            f"data loader, so {changed[0]} cannot change; call parallelize(trainer) before that, "
            "or unset the variable"
        )


def adapt(trainer: Any, parallelize: Callable[[nn.Module], object]) -> None:
    """Calls `parallelize` for each model of `trainer`, and makes the trainer count groups."""
    _refuse_older_transformers(trainer)
    args = trainer.args
    accelerator = trainer.accelerator
    sources = [base.__module__ for base in trl.bases_of(trainer)]
    for is_used, option in (
        (trainer.model_init is not None, "model_init"),
        (getattr(args, "train_sampling_strategy", "") == "batch_rebalance", "batch_rebalance"),
        (getattr(args, "use_vllm", False), "use_vllm"),
    ):
        if is_used:
            raise UnsupportedError(f"parallelize(trainer) does not support {option}; remove it")
    if sources:
        require("trl")
        trl.split_head()
    for name in _MODELS:
        if isinstance(model := getattr(trainer, name, None), nn.Module):
            parallelize(model)
    _patches.skip_first_batches.replace(skip_first_batches)
    size = accelerator.cp_size
    total = trainer.get_total_train_batch_size
    flops = trainer.floating_point_ops
    trainer.get_total_train_batch_size = lambda args: total(args) // size
    trainer.floating_point_ops = lambda inputs: flops(inputs) / size  # all processes add theirs
    first = trainer.gather_function  # is bound to the method of a plain accelerator
    trainer.gather_function = functools.partial(
        accelerator.gather_for_metrics, **getattr(first, "keywords", {})
    )
    if getattr(args, "generation_batch_size", None):  # GRPO and RLOO
        _count_generations(args, size, accelerator.num_processes)
        split_rollouts(trainer)
    if size > 1:
        split_predictions(trainer)
    for name in ("training_step", "prediction_step"):
        wrap_method(trainer, name, functools.partial(trainer_steps.run, trainer, name))
        if sources:  # TRL gathers rewards and completions with functions that know no accelerator.
            decorate = _patches.trl_gathers(sources, accelerator)
            setattr(trainer, name, decorate(getattr(trainer, name)))
    if size > 1:
        trainer.add_callback(_LossScaleCheck(trainer))
        trainer.add_callback(MaxStepsCheck(size))


def _refuse_older_transformers(trainer: Any) -> None:
    """An older Trainer counts its batches and tokens in other methods than `adapt` replaces."""
    installed = version("transformers")
    if Version(installed).release >= Version(_OLDEST).release:
        return
    raise UnsupportedError(
        f"SEQSYNC_CP_SIZE and parallelize(trainer) need transformers {_OLDEST} or later, but "
        f"{type(trainer).__name__} runs on {installed}; set SEQSYNC_SPLIT instead, "
        f"or run pip install 'transformers>={_OLDEST}'"
    )


class _LossScaleCheck(TrainerCallback):  # type: ignore[misc]
    """Refuses to train if Trainer would scale the loss wrongly.

    Trainer divides the loss by the gathered number of tokens, and multiplies it by
    `accelerator.num_processes`. Both must count groups. That attribute counts processes when
    accelerate itself reads it, so code that moves between the two libraries can change the scale.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def on_train_begin(self, *args: object, **kwargs: object) -> None:
        has_shares = script.has_shares
        try:
            scale = _loss_scale(self._trainer)
        except Exception as error:  # A script's patch of Trainer may need its real model and batch.
            warn(f"seqsync cannot check the scale of Trainer's loss: {error!r}")
            return
        finally:
            script.has_shares = has_shares  # The script's next gather is still to be checked.
        if not math.isclose(scale, 1, rel_tol=1e-2):
            raise UnsupportedError(
                f"with transformers {version('transformers')} and accelerate "
                f"{version('accelerate')}, Trainer would multiply the loss and the gradients by "
                f"{scale:g}; upgrade seqsync, or install earlier versions of these"
            )


def _loss_scale(trainer: Trainer) -> float:
    """Returns Trainer's loss for one token in each group whose loss is 1. Collective.

    It runs on a plain Trainer with the same settings, since the script's model and overridden
    methods need real batches.
    """
    plain: Any = object.__new__(Trainer)
    for name, value in vars(trainer).items():
        if not callable(getattr(Trainer, name, None)):
            vars(plain)[name] = value
    plain.model_accepts_loss_kwargs = True
    plain.compute_loss_func = None
    plain.label_smoother = None
    plain.args = copy.copy(trainer.args)
    plain.args.past_index = -1  # Otherwise transformers 4 reads a second output.
    device = trainer.args.device

    def model(num_items_in_batch: Tensor, **inputs: Tensor) -> dict[str, Tensor]:
        return {"loss": torch.ones((), device=device) / num_items_in_batch}

    batch = {"labels": torch.tensor([[-100, 0]], device=device)}  # one token, shifted or not
    _, tokens = plain.get_batch_samples(iter([batch]), 1, device)
    return float(plain.compute_loss(model, batch, num_items_in_batch=tokens))


def _count_generations(args: Any, size: int, groups: int) -> None:
    """The configuration has multiplied a process's batch by the number of processes."""
    by_groups = args.per_device_train_batch_size * groups * args.steps_per_generation
    if args.generation_batch_size != by_groups:  # an earlier trainer may have had these `args`
        args.generation_batch_size //= size
    counts = {"training": (args.generation_batch_size, args.num_generations)}
    if args.eval_strategy != "no":
        generations = getattr(args, "num_generations_eval", None) or args.num_generations
        counts["evaluation"] = args.per_device_eval_batch_size * groups, generations
    for phase, (samples, generations) in counts.items():
        if samples % generations:
            raise UnsupportedError(
                f"in {phase}, the {groups} groups of {size} ranks generate {samples} samples at a "
                f"time, which is no multiple of num_generations, {generations}; raise the "
                "batch size"
            )
