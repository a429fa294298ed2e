"""Step 1: decides whether this rank meets the others for a call, offers it, or runs it alone.

Note [Which calls take turns]
A long call of an outermost module with a stack of layers takes turns if all ranks of its group make
it. A wrapper such as DDP says which calls train. All ranks must make those, so they wait for each
other. Any other call is offered (waiting/offers.py), and so is its backward pass. If the offer is
withdrawn or a turn fails, the call runs whole.
"""

from __future__ import annotations

from typing import NamedTuple

from seqsync.torch._split.decision.reasons import Reason

# A backward pass may show that such a call trains after all.
DOUBTS = Reason.BYPASSES_WRAPPER, Reason.FROZEN, Reason.EVAL_MODE


class Place(NamedTuple):
    """Says where the script makes a call."""

    in_transform: bool = False  # of torch.func, or in a forward-mode derivative
    in_backward: bool = False
    in_checkpoint: bool = False  # of either kind
    in_reentrant_checkpoint: bool = False  # in its first run, or in its recomputation
    in_trainer: bool = False  # in one of its steps, which all ranks run
    is_trainer_step: bool = False  # a trainer has put its step in the place of `forward`


class Callee(NamedTuple):
    """Describes the module that the script calls."""

    is_found: bool = False  # by seqsync's own search, since its model is in no wrapper
    is_layer: bool = False  # of a model whose own call cannot take turns
    is_root: bool = True  # or else it is a part of the model
    is_refused: bool = False  # by an option of the wrapper


class TrainingFacts(NamedTuple):
    """Says whether a call with gradients looks like the training of a wrapped model."""

    is_trainers_model: bool = False
    needs_wrapper: bool = True  # which averages only the calls that go through it
    goes_through_wrapper: bool = True
    is_sharded: bool = False
    has_trainable_weights: bool = True
    input_needs_gradient: bool = False
    in_eval_mode: bool = False
    trained_anyway: frozenset[Reason] = frozenset()  # despite which a backward pass has come


def route_of_call(place: Place, callee: Callee, training: TrainingFacts | None) -> Reason:
    """`training` is None without gradients. If the route is OFFER, `route_of_offer` follows."""
    if place.in_transform:
        return Reason.IN_TRANSFORM
    if callee.is_refused:
        return Reason.WRAPPER
    if training is None:
        return Reason.NO_GRADIENTS
    if callee.is_found or callee.is_layer:
        return Reason.NO_WRAPPER
    if place.in_backward:
        return Reason.IN_BACKWARD
    doubt = _doubt(place, training)
    if doubt and (place.in_trainer or doubt not in training.trained_anyway):
        return doubt
    if place.is_trainer_step:
        return Reason.TRAINER_STEP
    if place.in_checkpoint:
        return Reason.CHECKPOINTED
    return Reason.HAS_TRAINED if doubt else Reason.TRAINS


def _doubt(place: Place, training: TrainingFacts) -> Reason | None:
    """Returns why other ranks may not make the call, or why no backward pass may follow."""
    if training.is_trainers_model:
        return None
    if training.needs_wrapper and not training.goes_through_wrapper:
        return Reason.BYPASSES_WRAPPER
    if place.in_trainer and not (training.goes_through_wrapper or training.is_sharded):
        return Reason.BESIDE_TRAINER
    if not training.has_trainable_weights:
        return None if training.input_needs_gradient else Reason.FROZEN
    return Reason.EVAL_MODE if training.in_eval_mode else None


class Offer(NamedTuple):
    """Describes a call that other ranks may not make."""

    why_impossible: Reason | None = None  # ONLY_TRAINING, NO_OTHER_RANKS or OTHER_THREAD
    why_not_long: Reason | None = None  # HAS_CACHE, ASKS_FOR_CACHE, SHORT_SAMPLES or NO_MODEL
    can_restart: bool = True  # after a failed turn, which sharded weights or gradients rule out
    splits_all_calls: bool = False  # SEQSYNC_SPLIT_CALLS=all
    may_train_sharded: bool = False  # it has gradients in eval mode, as to turn dropout off
    has_no_job: bool = False


def route_of_offer(place: Place, callee: Callee, offer: Offer) -> Reason:
    if offer.why_impossible:
        return offer.why_impossible
    if place.is_trainer_step:
        return Reason.TRAINER_STEP
    if offer.why_not_long:
        return offer.why_not_long
    if place.in_checkpoint or place.in_reentrant_checkpoint:
        if not can_be_recomputed(place, callee, offer):
            return Reason.CHECKPOINTED
    is_trainers = place.in_trainer and not callee.is_layer
    if not (offer.can_restart or is_trainers or is_common(place, callee, offer)):
        return Reason.NEEDS_VARIABLE
    return Reason.NO_JOB if offer.has_no_job else Reason.MAY_BE_LONG


def can_be_recomputed(place: Place, callee: Callee, offer: Offer) -> bool:
    """Returns whether both runs of a checkpoint around the call can take turns."""
    return place.in_reentrant_checkpoint and callee.is_root and offer.can_restart


def is_common(place: Place, callee: Callee, offer: Offer) -> bool:
    """Returns whether all ranks are taken to make the call, and its backward pass."""
    if offer.splits_all_calls or offer.may_train_sharded:
        return True
    return place.in_trainer and not (callee.is_layer or callee.is_found)
