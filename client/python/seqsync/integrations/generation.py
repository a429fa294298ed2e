"""Splits the generation in a trainer's steps, so that the ranks of a group share one KV cache.

These are the rollouts of GRPO and RLOO, and the predictions of `predict_with_generate`.

A split call rounds differently, and has its own attention dropout. In 16 bits or with dropout, a
seed then gives other completions, of the same distribution. So such runs must ask for it.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from transformers import Seq2SeqTrainer

import seqsync.torch
from seqsync._option_variables import SPLIT_PREDICTIONS
from seqsync._patching import patched
from seqsync.errors import Error, warn
from seqsync.integrations import wrap_method

_VARIABLE = "SEQSYNC_SPLIT_ROLLOUTS"
_LONG_PROMPT = 1024  # tokens; a smaller cache is not worth a collective for each layer and token


def split_rollouts(trainer: Any) -> None:
    """Has `trainer` generate inside `seqsync.torch.split`, where that saves memory."""
    setting = _setting_of(_VARIABLE)
    if setting == "0" or trainer.accelerator.cp_size == 1:
        return
    decorate = wrapping_generate(trainer, functools.partial(_rollout, setting == "1"))
    for name in ("training_step", "prediction_step"):
        setattr(trainer, name, decorate(getattr(trainer, name)))


def _setting_of(variable: str) -> str:
    setting = os.environ.get(variable, "").strip()
    if setting not in ("", "0", "1"):
        raise Error(f"{variable} is {setting!r}, but must be 0 or 1")
    return setting


@contextlib.contextmanager
def wrapping_generate(trainer: Any, wrapper: Callable[..., object]) -> Iterator[None]:
    """Replaces `generate` only during a step, since a callback may call it on one rank."""
    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    with patched(model, "generate", functools.partial(wrapper, trainer, model.generate)):
        yield


def _split_generate(
    trainer: Any, generate: Callable[..., object], /, *args: Any, **kwargs: Any
) -> object:
    with seqsync.torch.split(trainer.model):
        return generate(*args, **kwargs)


def _rollout(
    always: bool, trainer: Any, generate: Callable[..., object], /, *args: Any, **kwargs: Any
) -> object:
    config = kwargs.get("generation_config")
    # A reward function may generate too, with inputs that differ by rank.
    is_rollout = config is not None and config is getattr(trainer, "generation_config", None)
    prompts = args[0] if args else kwargs.get("input_ids")
    if not is_rollout or prompts is None:
        return generate(*args, **kwargs)
    if not always and not _splits_by_default(trainer, prompts.shape[-1]):
        return generate(*args, **kwargs)
    return _split_generate(trainer, generate, *args, **kwargs)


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


class Predictions:
    """Decides which steps of `predict_with_generate` are split."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._in_loop = False  # of Trainer, whose steps all ranks make
        wrap_method(trainer, "evaluation_loop", self._loop)

    def _loop(self, loop: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with patched(self, "_in_loop", True):
            return loop(*args, **kwargs)

    def generates(self, prediction_loss_only: bool) -> bool:
        return (
            getattr(self._trainer.args, "predict_with_generate", False) and not prediction_loss_only
        )

    def splits(self, inputs: Any, of_any_rank: Callable[[bool], bool] = bool) -> bool:
        """Returns whether to split the step on `inputs`, and warns if long prompts stay whole.

        If the ranks have different batches, `of_any_rank` says whether any passes it True.
        """
        setting = _setting_of(SPLIT_PREDICTIONS)
        if setting == "0":
            return False
        is_long = self._prompt_tokens(inputs) >= _LONG_PROMPT
        obstacle = self._obstacle(is_asked=setting == "1")
        if obstacle is None:
            return setting == "1" or of_any_rank(is_long)
        if is_long:
            warn(
                f"with predict_with_generate, every rank computes whole prompts, since {obstacle}; "
                f"{SPLIT_PREDICTIONS}=0 silences this warning",
                key="whole prompts",
                scope=self,
            )
        return False

    def splitting(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds a step that is split."""
        return wrapping_generate(self._trainer, _split_generate)

    def _prompt_tokens(self, inputs: Any) -> int:
        name = getattr(self._trainer.model, "main_input_name", "input_ids")
        prompts = inputs.get(name) if isinstance(inputs, Mapping) else None
        return prompts.shape[-1] if isinstance(prompts, torch.Tensor) else 0

    def _obstacle(self, is_asked: bool) -> str | None:
        trainer = self._trainer
        remedy = f"set {SPLIT_PREDICTIONS}=1 to split them"
        if getattr(getattr(trainer.model, "config", None), "is_encoder_decoder", False):
            return (
                "seqsync cannot split generate() of an encoder-decoder model; without "
                "predict_with_generate, evaluation is split"
            )
        if is_asked:
            return None
        if not self._in_loop or type(trainer).prediction_step is not Seq2SeqTrainer.prediction_step:
            return (
                "the script overrides or calls prediction_step; if all ranks make the same calls "
                f"of generate() there, {remedy}"
            )
        if _has_low_precision(trainer) or any(map(_has_dropout, trainer.model.modules())):
            return f"a split may change the tokens in 16 bits or with dropout; {remedy}"
        return None


def split_predictions(trainer: Any) -> None:
    """Splits long prompts of `predict_with_generate`. The ranks of a group share their batch."""
    if not hasattr(trainer.args, "predict_with_generate"):
        return
    predictions = Predictions(trainer)

    def predict(
        step: Callable[..., Any], /, model: nn.Module, inputs: Any, *args: Any, **kwargs: Any
    ) -> Any:
        prediction_loss_only = args[0] if args else kwargs.get("prediction_loss_only", False)
        is_split = predictions.generates(prediction_loss_only) and predictions.splits(inputs)
        with predictions.splitting() if is_split else contextlib.nullcontext():
            return step(model, inputs, *args, **kwargs)

    wrap_method(trainer, "prediction_step", predict)


def _has_low_precision(trainer: Any) -> bool:
    if trainer.args.bf16 or trainer.args.fp16 or trainer.accelerator.mixed_precision != "no":
        return True
    return any(p.dtype not in (torch.float32, torch.float64) for p in trainer.model.parameters())


def _has_dropout(module: nn.Module) -> bool:
    rate = module.p if isinstance(module, nn.Dropout) else vars(module).get("attention_dropout")
    return module.training and bool(rate)
