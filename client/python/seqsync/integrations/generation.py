"""Splits the rollouts of GRPO and RLOO, so that the ranks of a group share one KV cache.

A split call rounds differently, and has its own attention dropout. In 16 bits or with dropout, a
seed then gives other completions, of the same distribution. So such runs must ask for it.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import seqsync.torch
from seqsync.errors import Error, warn

_VARIABLE = "SEQSYNC_SPLIT_ROLLOUTS"
_LONG_PROMPT = 1024  # tokens; a smaller cache is not worth a collective for each layer and token


def split_rollouts(trainer: Any) -> None:
    """Has `trainer` generate inside `seqsync.torch.split`, where that saves memory."""
    setting = os.environ.get(_VARIABLE, "")
    if setting not in ("", "0", "1"):
        raise Error(f"{_VARIABLE} is {setting!r}, but must be 0 or 1")
    if setting == "0" or trainer.accelerator.cp_size == 1:
        return
    for name in ("training_step", "prediction_step"):
        step = _with_split_generate(getattr(trainer, name), trainer, always=setting == "1")
        setattr(trainer, name, step)


def _with_split_generate(method: Callable[..., Any], trainer: Any, always: bool) -> Any:
    """Replaces `generate` only during a step, since a callback may call it on one rank."""

    @functools.wraps(method)
    def step(*args: Any, **kwargs: Any) -> Any:
        model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
        attributes = vars(model)
        previous = attributes.get("generate")
        attributes["generate"] = functools.partial(_generate, trainer, model.generate, always)
        try:
            return method(*args, **kwargs)
        finally:
            del attributes["generate"]
            if previous is not None:
                attributes["generate"] = previous

    return step


def _generate(
    trainer: Any, generate: Callable[..., object], always: bool, /, *args: Any, **kwargs: Any
) -> object:
    config = kwargs.get("generation_config")
    # A reward function may generate too, with inputs that differ by rank.
    is_rollout = config is not None and config is getattr(trainer, "generation_config", None)
    prompts = args[0] if args else kwargs.get("input_ids")
    if not is_rollout or prompts is None:
        return generate(*args, **kwargs)
    if not always and not _splits_by_default(trainer, prompts.shape[-1]):
        return generate(*args, **kwargs)
    with seqsync.torch.split(trainer.model):
        return generate(*args, **kwargs)


def _splits_by_default(trainer: Any, tokens: int) -> bool:
    has_dynamic_cache = trainer.generation_config.cache_implementation in (None, "dynamic")
    if tokens < _LONG_PROMPT or not has_dynamic_cache:
        return False
    if _has_low_precision(trainer) or any(map(_has_dropout, trainer.model.modules())):
        warn(
            f"every rank keeps the whole KV cache of the rollouts; set {_VARIABLE}=1 to shard it, "
            "which in 16 bits or with dropout changes the completions that a seed gives, or "
            f"{_VARIABLE}=0 to silence this warning"
        )
        return False
    return True


def _has_low_precision(trainer: Any) -> bool:
    if trainer.args.bf16 or trainer.args.fp16 or trainer.accelerator.mixed_precision != "no":
        return True
    return any(p.dtype not in (torch.float32, torch.float64) for p in trainer.model.parameters())


def _has_dropout(module: nn.Module) -> bool:
    rate = module.p if isinstance(module, nn.Dropout) else vars(module).get("attention_dropout")
    return module.training and bool(rate)
