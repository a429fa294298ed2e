"""Finds the facts from which decision/fitting.py says whether this rank's batch fits whole."""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import nn

from seqsync.torch._core import streams
from seqsync.torch._internals import tree
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.call.cost import Cost
from seqsync.torch._split import phases
from seqsync.torch._split.calls import large_arguments
from seqsync.torch._split.calls.joining_facts import thread
from seqsync.torch._split.decision import fitting
from seqsync.torch._split.decision.agreement import ALL_FREE, Peaks
from seqsync.torch._split.decision.fitting import (
    PROMPT_TOKENS,
    BatchFacts,
    Fit,
    GpuUse,
    Prediction,
    Room,
    WholeNeed,
)
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.prediction import room
from seqsync.torch._split.prediction.demand import Demand
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.prediction.measured import Nearest
from seqsync.torch._split.prediction.planner import cost_of_turn
from seqsync.torch._split.prediction.tokens import Shape, sizes_of

_NEGLIGIBLE = 0.1  # of the activations that a rank holds in a turn of another model
_TINY = 1 << 20  # products of a token and a weight
_TOY_WEIGHTS = 10_000_000  # A model with fewer is taken for a trial, which is meant to be split.
_COMMUNICATOR_BYTES = 2 << 30


class Assessment(NamedTuple):
    fit: Fit
    tokens: float = math.inf  # the most that the call may have
    peaks: Peaks = Peaks()
    memory: tuple[float, ...] = ()  # the bytes that a whole call needs, may use, and finds free


def position_of_call(model: WatchedModel) -> int:
    """Returns the number of the model's calls that await a backward pass. See `Limits`."""
    return len(model.short_calls.awaiting) + _awaiting_turns(model)


def kind_of_call(model: WatchedModel, module: nn.Module) -> object:
    """Returns what sets a call apart from others, besides its arguments. See `Limits`."""
    if not (torch.is_grad_enabled() and (model.run.is_auto or _may_have_small_calls(model))):
        return None
    trainable = bytes([p.requires_grad for p in tree.parameters(module)])
    if not model.run.is_auto:  # Small calls leave a wide margin, and each kind costs a measurement.
        return model.line, module.training, trainable
    return model.line, position_of_call(model), module.training, trainable


def _awaiting_turns(model: WatchedModel) -> int:
    return watched.models_in(*phases.AWAITING_BACKWARD).count(model)


def assess(
    model: WatchedModel, module: nn.Module, inputs: Inputs, shape: Shape, in_trainer: bool = False
) -> Assessment:
    """Predicts the tokens and the memory of a call, and decides where it fits."""
    run = model.run
    if vae := thread.vae_call:
        space = _room_without_gradients(model, vae.device, is_needed=vae.is_image)
        fit = fitting.fit_of_vae(vae.nbytes, vae.is_image, run.is_auto, run.threshold(), space)
        return Assessment(fit, memory=(vae.nbytes, space.free, space.free))
    has_gradients = torch.is_grad_enabled()
    limits = model.short_calls.limits(module, has_gradients)
    trained = model.short_calls.limits(module, True)
    tokens = (limits if limits.has_turns else trained).predict(shape.sizes)
    limits.integers.add(shape)
    nearest = limits.nearest(kind_of_call(model, module), shape, tokens)
    position = position_of_call(model)
    can_defer = _can_defer(model, module, trained)
    over_share = trained.over_share(shape, position, can_defer)
    if not has_gradients:  # Validation needs no more memory than a training call of its length.
        own = limits.over_share(shape, position, _can_defer(model, module, limits))
        over_share = own if in_trainer else WholeNeed(*map(min, own, over_share))
    facts = BatchFacts(
        tokens=tokens,
        has_gradients=has_gradients,
        is_auto=run.is_auto,
        threshold=run.threshold(),
        in_trainer=in_trainer,
        requires_turn=_requires_turn(model),
        can_defer_logits=can_defer,
        has_large_arguments=has_gradients
        and large_arguments.outweigh(model, module, inputs, nearest.demand),
        is_negligible=_is_negligible(module, limits, tokens, shape.samples),
        over_share=over_share,
    )
    if has_gradients and run.is_auto:
        return _assess_training(model, module, shape, facts, nearest)
    if has_gradients and min(over_share) > 1 and nearest.is_in_reach:
        facts = facts._replace(over_small=_over_small(model, nearest, shape.samples, can_defer))
    if not has_gradients and not fitting.is_short_validation(tokens, in_trainer):
        if prediction := predict_without_gradients(model, module, shape, tokens):
            space = _room_without_gradients(model, _device_of(model))
            facts = facts._replace(room=space, prediction=prediction)
    return _assessment(fitting.fit(facts), facts)


def _assessment(fit: Fit, facts: BatchFacts) -> Assessment:
    if facts.room is None:
        return Assessment(fit, facts.tokens)
    need = facts.prediction.whole[fit.defers_logits] if facts.prediction else math.inf
    left = (facts.room.free - facts.room.missing_gradients) / facts.room.calls_left
    return Assessment(fit, facts.tokens, memory=(need, max(left, 0), facts.room.free))


def cost_for_balance(
    model: WatchedModel, module: nn.Module, found: Assessment, shape: Shape, nbytes: int = 0
) -> Cost:
    """Returns what the daemon weighs for a call whose arguments have `nbytes`."""
    if not found.fit.may_balance:
        return Cost()
    limits = model.short_calls.limits(module, torch.is_grad_enabled())
    tokens = limits.token_share * found.tokens
    return cost_of_turn(limits.transformer, tokens, shape.samples, nbytes, limits.operators)


def is_tiny(model: WatchedModel, module: nn.Module, inputs: Inputs) -> bool:
    """Returns whether `auto` need not even measure the call, as of a wrapped embedding."""
    if not model.run.is_auto or model.run.threshold() is not None or model.communicates:
        return False
    tokens = max(size.most_tokens for size in sizes_of(inputs, 0).values())
    weights = model.short_calls.limits(module, torch.is_grad_enabled()).transformer.weights
    return tokens <= PROMPT_TOKENS and 0 < tokens * weights <= _TINY


def _requires_turn(model: WatchedModel) -> bool:
    if model.adapter and model.adapter.awaits_verification:
        return True
    if not torch.is_grad_enabled():
        return False
    # FSDP2 and ZeRO cannot begin the passes of an earlier call in the midst of a plain one.
    if model.communicates and _awaiting_turns(model):
        return True
    return model.has_several_groups and model.runtime.has_new_weights()


def _is_negligible(module: nn.Module, limits: Limits, tokens: float, samples: int) -> bool:
    """Returns True for a call such as that of a text encoder beside a denoiser."""
    if tokens > PROMPT_TOKENS * samples:
        return False
    others = (
        x for model in watched.models() for x in model.short_calls.training_limits(without=module)
    )
    largest = max((x.largest_activations() for x in others if x.trains_beside(limits)), default=0)
    return limits.activations(tokens) <= _NEGLIGIBLE * largest


def _can_defer(model: WatchedModel, module: nn.Module, limits: Limits) -> bool:
    """Returns False under ZeRO, whose hooks on the logits need their whole gradient."""
    return bool(model.adapter and not model.adapter.is_in_zero and limits.heads_in(module))


def _device_of(model: WatchedModel) -> torch.device:
    """Returns the device of the activations, also if the weights are offloaded."""
    if not (torch.cuda.is_initialized() and model.adapter):
        return torch.device("cpu")
    return streams.device_of(model.runtime.device)


def _need_of_whole(nearest: Nearest, samples: int, can_defer: bool) -> WholeNeed:
    assert nearest.demand
    usual = nearest.demand.bytes_of_whole(nearest.tokens, samples, False)
    if not can_defer:
        return WholeNeed(usual)
    return WholeNeed(usual, nearest.demand.bytes_of_whole(nearest.tokens, samples, True))


# Training under a number. See Note [Small calls] in decision/fitting.py.


def _may_have_small_calls(model: WatchedModel) -> bool:
    """A CPU has no size of its own, since all ranks and other programs share its memory."""
    return not model.run.is_auto and _device_of(model).type == "cuda"


def _over_small(model: WatchedModel, nearest: Nearest, samples: int, can_defer: bool) -> WholeNeed:
    """Returns the activations of a whole call, over the most that a small one may have."""
    if not (nearest.demand and _may_have_small_calls(model)) or model.run.threshold() is not None:
        return WholeNeed()
    fixed = nearest.demand.fixed_bytes
    activations = [x - fixed for x in _need_of_whole(nearest, samples, can_defer)]
    is_long = min(activations) > fitting.SMALL * room.size_of_gpu(_device_of(model))
    allowed = 0 if is_long else for_small_call(model)  # which walks through all weights
    return WholeNeed(*(x / allowed for x in activations)) if allowed else WholeNeed()


def for_small_call(model: WatchedModel) -> float:
    """Returns the most activations of a small call, or 0 if the job has no such calls."""
    models = watched.models()
    step_bytes = max(x.short_calls.step_bytes for x in models)  # It is 0 before a backward pass.
    weights = (limits.transformer.weights for limits in _training_limits())
    if not (step_bytes and _may_have_small_calls(model)) or max(weights, default=0) < _TOY_WEIGHTS:
        return 0
    device = _device_of(model)
    usual_calls = max(sum(x.short_calls.calls_in_backward.values()) for x in models)
    return GpuUse(
        size=room.size_of_gpu(device),
        free=room.free_bytes(device),
        allocated=room.allocator_bytes(device, "allocated"),
        for_step=step_bytes + sum(watched.missing_gradients(device, model).values()),
        calls=max(usual_calls, sum(map(position_of_call, models)) + 1),
    ).for_small_call


def _training_limits() -> list[Limits]:
    return [x for model in watched.models() for x in model.short_calls.training_limits()]


def _training_demands() -> list[Demand]:
    return [x for limits in _training_limits() for x in limits.demands()]


# Training under `auto`


def _assess_training(
    model: WatchedModel, module: nn.Module, shape: Shape, facts: BatchFacts, nearest: Nearest
) -> Assessment:
    limits = model.short_calls.limits(module, True)
    device = _device_of(model)
    gradients = watched.missing_gradients(device, model)
    space = Room(
        free=room.free_bytes(device),
        missing_gradients=sum(gradients.values()),
        calls_left=_calls_left(model),
        communicator=_COMMUNICATOR_BYTES if device.type == "cuda" else 0,
        open_sizes=frozenset(model.smaller_groups),
    )
    call = phases.of_thread(phases.Phase.AGREEING)
    is_just_measured = call is not None and call.is_measured
    # If the measurement failed in one of several groups, the others would not learn of it.
    can_measure = not (is_just_measured or (model.communicates and model.has_several_groups))
    facts = facts._replace(
        room=space,
        is_new=not nearest.is_in_reach,
        may_measure=can_measure and nearest.is_worth_measuring,
        is_just_measured=is_just_measured,
    )
    # With ambiguous inputs, all batches would look equal, and never be balanced.
    if not (nearest.demand and nearest.is_in_reach) or limits.is_ambiguous(shape.sizes):
        return _assessment(fitting.fit(facts), facts)

    sizes = range(2, model.run.size() + 1)
    in_turn = (nearest.demand.bytes_of_turn(nearest.tokens, shape.samples, x) for x in sizes)
    whole = _need_of_whole(nearest, shape.samples, facts.can_defer_logits)
    facts = facts._replace(prediction=Prediction(whole, tuple(in_turn)))
    fit = fitting.fit(facts)
    model.short_calls.reasons.add(fit.reason)
    if math.isfinite(min(whole)):
        model.short_calls.note_need(min(whole))
    if fit.reason in (Reason.REQUIRED, Reason.ABOVE_LIMIT):  # whatever the peaks
        return _assessment(fit, facts)
    kept = model.reducer.kept_share * gradients[model]
    peaks = _peaks(nearest, shape.samples, fit.defers_logits, model.run.size(), space, kept)
    if not model.weights.why_no_buckets():
        peaks = peaks._replace(later_turn=peaks.first_turn)
    return _assessment(fit, facts)._replace(peaks=peaks)


def _calls_left(model: WatchedModel) -> float:
    """Counts the calls that share the free memory with the present one, and that one too.

    A call of a model that needs a tenth as much counts as a tenth. None counts more than 1.
    """
    total = 0.0
    for other in watched.models():
        count = model.short_calls.calls_in_backward.get(other, 0) - position_of_call(other)
        share = min(other.short_calls.need_over(model.short_calls), 1)
        total += max(count, other is model) * share
    return total


def _peaks(
    nearest: Nearest, samples: int, defers: bool, ranks: int, space: Room, kept: float
) -> Peaks:
    """`kept` are the bytes of the gradients that a turn leaves on this rank."""
    demand, tokens, *_ = nearest
    assert demand
    if space.calls_left > 1:  # The first backward pass then runs beside the other calls.
        kept = 0
    whole = demand.bytes_of_whole(tokens, samples, defers, kept)
    first_turn = demand.bytes_of_turn(tokens, samples, ranks, kept)
    later_turn = demand.bytes_of_turn(tokens, samples, ranks) + kept
    others = space.missing_gradients - kept
    peaks = (others + space.calls_left * x for x in (whole, first_turn, later_turn))
    return Peaks(*(math.ceil(min(x / max(space.free, 1), 1e9) * ALL_FREE) for x in peaks))


# Calls without gradients


def predict_without_gradients(
    model: WatchedModel, module: nn.Module, shape: Shape, tokens: float
) -> Prediction | None:
    """Predicts from a turn of the module, or from one of the model that it is a part of."""
    # A part has other inputs than the model, so only the tokens compare.
    sources = {model.module: shape._replace(sizes={}, integers={})} | {module: shape}
    for source in dict.fromkeys((module, model.module)):
        for has_gradients in False, True:
            limits = model.short_calls.limits(source, has_gradients)
            kinds = limits.nearest_of_each_kind(sources[source], tokens)
            if any(x.is_in_reach for x in kinds):
                can_defer = _can_defer(model, module, limits)
                needs = [_need_of_whole(x, shape.samples, can_defer) for x in kinds]
                whole = WholeNeed(max(x.usual for x in needs), max(x.deferred for x in needs))
                return Prediction(whole, leaves=_left_behind(model, limits, kinds))
    return None


def _left_behind(model: WatchedModel, limits: Limits, kinds: list[Nearest]) -> float:
    """A turn drops a KV cache that nobody has asked for, and moves large attributes to the host."""
    if model.has_large_attributes:
        return math.inf
    caches = (x.demand.cache_of(x.tokens) for x in kinds if x.demand and limits.keeps_cache)
    return max(caches, default=0)


def _room_without_gradients(
    model: WatchedModel, device: torch.device, is_needed: bool = False
) -> Room:
    """On a CPU, SEQSYNC_SPLIT=N reads the free memory only if that `is_needed`, so runs repeat."""
    is_on_gpu = device.type == "cuda"
    return Room(
        free=room.free_bytes(device) if is_on_gpu or model.run.is_auto or is_needed else math.inf,
        below_training_peak=_below_training_peak(model, device),
        can_repeat=is_on_gpu and model.failures.can_restart(),
    )


def _as_small_call(model: WatchedModel, device: torch.device) -> float:
    """Returns the bytes that a small training call may take now, without any turn."""
    small = for_small_call(model)
    if not small:
        return -math.inf
    models = watched.models()
    fixed = max((x.fixed_bytes for x in _training_demands()), default=0)
    of_turn = max(x.short_calls.step_bytes for x in models) - fixed
    has_long_turns = of_turn > fitting.SMALL * room.size_of_gpu(device)
    if has_long_turns and any(map(position_of_call, models)):
        return -math.inf  # A teacher would add to the peak of its student.
    return fixed + small


def _below_training_peak(model: WatchedModel, device: torch.device) -> float:
    """Returns the bytes that a call may take now, and still stay below the peak of training."""
    models = watched.models()
    if device.type == "cuda":
        peak = max(x.short_calls.training_peak for x in models)
        below = peak - room.allocator_bytes(device, "allocated")
        return max(below, _as_small_call(model, device))
    are_saved = any(map(position_of_call, models))  # as when a teacher follows its student
    rooms = [0.0]
    for turn in _training_demands():
        in_use = turn.footprint.saved.kept if are_saved else 0
        rooms.append(turn.bytes_of_turn(turn.tokens, turn.shape.samples, turn.ranks) - in_use)
    return max(rooms)
