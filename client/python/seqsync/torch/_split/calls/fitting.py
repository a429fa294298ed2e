"""Decides whether this rank's call may run whole, and otherwise on how few ranks it fits.

Under SEQSYNC_SPLIT=N, a call fits if it needs no more memory than a turn has needed. With `auto`,
it also fits if it leaves a margin in the memory that is free.
"""

from __future__ import annotations

import bisect
import logging
import math

import torch
from torch import nn

from seqsync._messages import format_size
from seqsync.torch._core import streams
from seqsync.torch._internals import tree
from seqsync.torch._split import phases
from seqsync.torch._split.calls import rule
from seqsync.torch._split.memory import holders
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.short import room
from seqsync.torch._split.short.limits import Fit, Limits
from seqsync.torch._split.short.tokens import PROMPT_TOKENS, Sizes

_NEGLIGIBLE = 0.1  # of the activations that a rank holds in a turn of another model
_USABLE = 0.7  # of the free memory. The rest is for the allocator's gaps and for wrong predictions.
_HARMLESS = 1 / 16  # of the free memory. No prediction is so wrong that such a call would fail.
_COMMUNICATOR_BYTES = 2 << 30  # that NCCL may take for a further size of groups
_FOR_COMMUNICATORS = 1 / 16  # of the free memory. They stay open, and shorten the longest sample.


def position_of_call(model: WatchedModel) -> int:
    """Returns the number of the model's calls that await a backward pass. See `Limits`."""
    return len(model.short_calls.awaiting) + _awaiting_turns(model)


def kind_of_call(model: WatchedModel, module: nn.Module) -> object:
    """Returns what sets a call apart from others, besides its arguments. See `Limits.select`."""
    if not (torch.is_grad_enabled() and model.run.is_auto):
        return None
    trainable = bytes([p.requires_grad for p in tree.parameters(module)])
    return model.line, position_of_call(model), module.training, trainable


def _awaiting_turns(model: WatchedModel) -> int:
    return sum(call.model is model for call in phases.of_process(*phases.AWAITING_BACKWARD))


def fit(
    model: WatchedModel, module: nn.Module, sizes: Sizes, samples: int, is_in_trainer: bool
) -> Fit:
    """Predicts the tokens of a call, and decides where it fits."""
    if call := rule.thread.vae_call:  # It has no tokens to compare with a threshold.
        if math.isinf(call.nbytes) or model.adapter is None or model.run.threshold() == 0:
            return Fit(math.inf, False)
        allowed, harmless = _room_without_gradients(model)
        return Fit(math.inf, call.nbytes <= max(allowed, 0), may_fail=call.nbytes > harmless)
    found = _without_threshold(model, module, sizes, samples, is_in_trainer)
    tokens = found.tokens
    threshold = model.run.threshold()
    if threshold is None or always_takes_turn(model):
        return found
    if not (model.run.is_auto and threshold):
        return Fit(tokens, tokens <= threshold)
    # The limit from the log counts on deferred logits, which only a long enough turn can find.
    trained = model.short_calls.limits(module, True)
    if torch.is_grad_enabled() and trained.needs_measuring(sizes):
        return Fit(tokens, False)
    can_defer = _can_defer(model, module, trained)
    defers = can_defer and (found.defers_logits or not found.fits_whole)
    least_ranks = found.least_ranks and max(found.least_ranks, math.ceil(tokens / threshold))
    return Fit(tokens, tokens <= threshold, defers, least_ranks=least_ranks)


def _without_threshold(
    model: WatchedModel, module: nn.Module, sizes: Sizes, samples: int, is_in_trainer: bool
) -> Fit:
    has_gradients = torch.is_grad_enabled()
    limits = model.short_calls.limits(module, has_gradients)
    known = limits if limits.has_turns else model.short_calls.limits(module, True)
    tokens = known.predict(sizes)
    if always_takes_turn(model):
        return Fit(tokens, False)
    found = _by_earlier_turns(model, module, sizes, samples, tokens, is_in_trainer)
    if not has_gradients and not found.fits_whole:
        found = _without_gradients(model, module, sizes, samples, tokens)
    elif has_gradients and model.run.is_auto and limits.can_predict(sizes, tokens):
        by_memory = _by_free_memory(
            model, module, limits, samples, limits.equivalent(sizes, tokens)
        )
        found = by_memory if by_memory.fits_whole else found
        found = found._replace(tokens=tokens, least_ranks=by_memory.least_ranks)
    return found


def always_takes_turn(model: WatchedModel) -> bool:
    if model.adapter and model.adapter.awaits_verification:
        return True
    if not torch.is_grad_enabled():
        return False
    # FSDP2 and ZeRO cannot begin the passes of an earlier call in the midst of a plain one.
    if model.communicates and _awaiting_turns(model):
        return True
    return model.has_several_groups and model.runtime.has_new_weights()


def _by_earlier_turns(
    model: WatchedModel,
    module: nn.Module,
    sizes: Sizes,
    samples: int,
    tokens: float,
    is_in_trainer: bool,
) -> Fit:
    """Decides by the tokens alone."""
    limits = model.short_calls.limits(module, torch.is_grad_enabled())
    is_validation = not (torch.is_grad_enabled() or is_in_trainer)
    if is_validation and tokens <= PROMPT_TOKENS:
        return Fit(tokens, True)
    if tokens <= PROMPT_TOKENS * samples and _is_negligible(module, limits, tokens):
        return Fit(tokens, True)
    position = position_of_call(model)
    if is_validation:  # which needs no more memory than a training call of its length
        trained = model.short_calls.limits(module, True)
        found = trained.fit(sizes, samples, position, _can_defer(model, module, trained))
        if found.fits_whole:
            return found
    return limits.fit(sizes, samples, position, _can_defer(model, module, limits))


def _without_gradients(
    model: WatchedModel, module: nn.Module, sizes: Sizes, samples: int, tokens: float
) -> Fit:
    """Predicts from a turn of the module, or from one of the model that it is a part of."""
    limits = _nearest(model, module, sizes, tokens)
    if limits is None and module is not model.module:
        sizes = {}  # A part has other inputs than the model, so only the tokens compare.
        limits = _nearest(model, model.module, sizes, tokens)
    # After a turn, such attributes wait on the host. A whole call would leave them on the GPU.
    if limits is None or model.has_large_attributes:
        return Fit(tokens, False)
    allowed, harmless = _room_without_gradients(model)
    needed, defers = max(
        _bytes_of_whole(model, module, limits, samples, limits.equivalent(sizes, tokens), allowed)
        for _ in limits.measured_kinds()
        if math.isfinite(limits.equivalent(sizes, tokens))  # or that kind lacks one of its inputs
    )
    return Fit(tokens, needed <= allowed, defers, may_fail=needed > harmless)


def _nearest(model: WatchedModel, module: nn.Module, sizes: Sizes, tokens: float) -> Limits | None:
    """Returns the limits of `module` that can predict a call, if possible those of validation."""
    for has_gradients in False, True:
        limits = model.short_calls.limits(module, has_gradients)
        if any(limits.can_predict(sizes, tokens) for _ in limits.measured_kinds()):
            return limits
    return None


def _room_without_gradients(model: WatchedModel) -> tuple[float, float]:
    """Returns the most bytes of a whole call, and those above which it gets a second attempt."""
    device = _device_of(model)
    is_on_gpu = device.type == "cuda"
    free = room.free_bytes(device) if is_on_gpu or model.run.is_auto else math.inf
    allowed = _USABLE * free
    if not model.run.is_auto:
        allowed = min(allowed, _below_training_peak(device))
    can_repeat = is_on_gpu and model.failures.can_restart()
    return allowed, _HARMLESS * free if can_repeat else math.inf


def _below_training_peak(device: torch.device) -> float:
    """Returns the bytes that a call may take now, and still stay below the peak of training."""
    models = watched.models()
    if device.type == "cuda":
        peak = max(model.short_calls.training_peak for model in models)
        return peak - room.allocator_bytes(device, "allocated")
    are_saved = any(map(position_of_call, models))  # as when a teacher follows its student
    rooms = [0.0]
    for limits in (x for model in models for x in model.short_calls.training_limits()):
        for turn in limits.measured_kinds():
            in_use = turn.footprint.saved.kept if are_saved else 0
            rooms.append(limits.bytes_of_turn(turn.tokens, turn.samples, turn.ranks) - in_use)
    return max(rooms)


def _by_free_memory(
    model: WatchedModel, module: nn.Module, limits: Limits, samples: int, tokens: float
) -> Fit:
    """Decides for a call with gradients under `auto`."""
    device = _device_of(model)
    models = watched.models()
    free = room.free_bytes(device) - holders.missing_gradients(device)
    # The later calls before the same backward pass need their part of it.
    calls_left = model.short_calls.calls_in_backward - sum(map(position_of_call, models))
    allowed = _USABLE * free / max(calls_left, 1)
    # The optimizer's state exists after the first step.
    if training.steps and module not in model.short_calls.most_tokens:
        _report_limit(model, module, limits, samples, allowed)

    def fits_on(ranks: int) -> bool:
        is_new = device.type == "cuda" and ranks not in model.smaller_groups
        communicators = (len(model.smaller_groups) + 1) * _COMMUNICATOR_BYTES
        if is_new and communicators > _FOR_COMMUNICATORS * free:
            return False
        return (
            limits.bytes_of_turn(tokens, samples, ranks) + is_new * _COMMUNICATOR_BYTES <= allowed
        )

    least_ranks = next(filter(fits_on, range(2, model.runtime.group.size)), 0)
    needed, defers = _bytes_of_whole(model, module, limits, samples, tokens, allowed)
    return Fit(tokens, needed <= allowed, defers, least_ranks=least_ranks)


def _bytes_of_whole(
    model: WatchedModel,
    module: nn.Module,
    limits: Limits,
    samples: int,
    tokens: float,
    allowed: float,
) -> tuple[float, bool]:
    """Returns the bytes of a whole call, and whether it defers its logits, which costs time."""
    needed = limits.bytes_of_whole(tokens, samples, False)
    if needed <= allowed or not _can_defer(model, module, limits):
        return needed, False
    return limits.bytes_of_whole(tokens, samples, True), True


def _report_limit(
    model: WatchedModel, module: nn.Module, limits: Limits, samples: int, allowed: float
) -> None:
    """Logs the most tokens that fit whole, so that the user can pin them."""
    defers = _can_defer(model, module, limits)
    counts = range(1, 1 << 40)
    most = bisect.bisect(counts, allowed, key=lambda x: limits.bytes_of_whole(x, samples, defers))
    model.short_calls.most_tokens[module] = most
    if model.run.threshold() is None and module not in model.layers:
        model.run.report(
            f"finds that a batch of {type(module).__name__} fits one rank with up to {most} "
            f"tokens, in {format_size(int(max(allowed, 0)))}; to keep that limit in every run, set "
            f"SEQSYNC_SPLIT_ABOVE={most}",
            logging.INFO,
        )


def _device_of(model: WatchedModel) -> torch.device:
    """Returns the device of the activations, also if the weights are offloaded."""
    if not torch.cuda.is_initialized():
        return torch.device("cpu")
    return streams.device_of(model.runtime.device)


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
