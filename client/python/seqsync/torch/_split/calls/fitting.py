"""Decides whether this rank's call may run whole, from what earlier turns have shown."""

from __future__ import annotations

import math

import torch
from torch import nn

from seqsync.torch._split import phases
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.short.limits import Fit, Limits
from seqsync.torch._split.short.tokens import PROMPT_TOKENS, Sizes

_NEGLIGIBLE = 0.1  # of the activations that a rank holds in a turn of another model


def position_of_call(model: WatchedModel) -> int:
    """Returns the number of the model's calls that await a backward pass. See `Limits`."""
    return len(model.short_calls.awaiting) + _awaiting_turns(model)


def _awaiting_turns(model: WatchedModel) -> int:
    return sum(call.model is model for call in phases.of_process(*phases.AWAITING_BACKWARD))


def fit(
    model: WatchedModel, module: nn.Module, sizes: Sizes, samples: int, is_in_trainer: bool
) -> Fit:
    """Predicts the tokens of a call, and decides whether it fits whole."""
    has_gradients = torch.is_grad_enabled()
    if model.adapter and model.adapter.awaits_verification:
        return Fit(math.inf, False)
    limits = model.short_calls.limits(module, has_gradients)
    training = model.short_calls.limits(module, True)
    tokens = (limits if limits.has_turns else training).predict(sizes)
    # FSDP2 and ZeRO cannot begin the passes of an earlier call in the midst of a plain one.
    if has_gradients and model.communicates and _awaiting_turns(model):
        return Fit(tokens, False)
    if has_gradients and model.has_several_groups and model.runtime.has_new_weights():
        return Fit(tokens, False)
    if (threshold := model.run.threshold()) is not None:
        return Fit(tokens, tokens <= threshold)
    is_validation = not (has_gradients or is_in_trainer)
    if is_validation and tokens <= PROMPT_TOKENS:
        return Fit(tokens, True)
    if tokens <= PROMPT_TOKENS * samples and _is_negligible(module, limits, tokens):
        return Fit(tokens, True)
    position = position_of_call(model)
    if is_validation:  # which needs no more memory than a training call of its length
        found = training.fit(sizes, samples, position, _can_defer(model, module, training))
        if found.fits_whole:
            return found
    return limits.fit(sizes, samples, position, _can_defer(model, module, limits))


def _can_defer(model: WatchedModel, module: nn.Module, limits: Limits) -> bool:
    """Returns False under ZeRO, whose hooks on the logits need their whole gradient."""
    return bool(model.adapter and not model.adapter.is_in_zero and limits.heads_in(module))


def _is_negligible(module: nn.Module, limits: Limits, tokens: float) -> bool:
    """Returns True for a call such as that of a text encoder beside a denoiser."""
    others = (
        x for model in watched.models() for x in model.short_calls.training_limits(without=module)
    )
    largest = max((x.largest_activations() for x in others if x.trains_beside(limits)), default=0)
    return limits.activations(tokens) <= _NEGLIGIBLE * largest
