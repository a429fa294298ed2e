"""Step 2: decides whether this rank's batch fits whole, and otherwise on how few ranks it fits.

Under SEQSYNC_SPLIT=N, a call fits if it needs no more memory than a turn has needed, or if it is
small. With `auto`, it also fits if it leaves a margin in the free memory. All sizes are bytes, and
all predictions are upper bounds.

Note [Small calls]
Under a number, a call is short only beside a longer one. A run that begins with short batches would
give each of them a turn, which costs many times their own time. The calls of a step therefore
also run whole if their activations need at most 1/16 of the GPU. That leaves the peak of a job as
it is, unless even its longest turn needs less.

The choice follows from the GPU's size and the job's own tensors, so that a run repeats. A job that
fills most of its GPU has no small calls. The free memory matters only if something outside the job
has taken the margin, as another process may.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from seqsync.torch._split.decision.reasons import CallRoute, Reason

PROMPT_TOKENS = 1024  # the most that the text encoder of a diffusion model gets for a sample
USABLE = 0.7  # of the free memory. The rest is for the allocator's gaps and for wrong predictions.
_HARMLESS = 1 / 16  # of the free memory. No prediction is so wrong that such a call would fail.
SMALL = 1 / 16  # of a GPU's size. See Note [Small calls].
_FOR_IMAGES = 1 / 4  # of the free memory, which a VAE may take without a turn
_FOR_COMMUNICATORS = 1 / 16  # of the free memory. They stay open, and shorten the longest sample.
# In less free memory than this many times the gradients, a turn may fail where a whole call fits.
_TIGHT = 8


class WholeNeed(NamedTuple):
    """Says what a whole call needs. Deferring its logits saves memory, and costs time."""

    usual: float = math.inf
    deferred: float = math.inf


class Room(NamedTuple):
    """Describes this rank's memory before the call."""

    free: float
    missing_gradients: float = 0  # that the next backward pass will create
    calls_left: float = 1  # before that pass, with this one. A smaller call counts in part.
    below_training_peak: float = 0  # that a call may add, and stay below the peak of training
    can_repeat: bool = False  # a whole call without gradients, in turns, if memory runs out
    communicator: float = 0  # that NCCL may take for each size of groups
    open_sizes: frozenset[int] = frozenset()  # of the smaller groups that have a communicator

    @property
    def for_training(self) -> float:
        return USABLE * (self.free - self.missing_gradients) / self.calls_left


class GpuUse(NamedTuple):
    """Describes a rank's GPU under SEQSYNC_SPLIT=N, before a call."""

    size: float
    free: float
    allocated: float  # by the job
    for_step: float  # the activations and gradients of the largest step in turns
    calls: int = 1  # before one backward pass

    @property
    def for_small_call(self) -> float:
        """Has the most activations of a small call, or 0. See Note [Small calls]."""
        of_step = SMALL * self.size
        is_full = self.allocated + self.for_step > USABLE * self.size
        is_taken = self.for_step + 2 * of_step > self.free  # twice, as a margin for gaps
        return 0 if is_full or is_taken else of_step / self.calls


class Prediction(NamedTuple):
    """Holds the memory of a call, from the measured turn that is most like it."""

    whole: WholeNeed
    in_turn: tuple[float, ...] = ()  # on 2 ranks, on 3, and so on up to the largest group
    leaves: float = 0  # after a whole call without gradients, but not after its turn


class BatchFacts(NamedTuple):
    """Holds all that is known of this rank's call."""

    tokens: float
    has_gradients: bool = True
    is_auto: bool = True
    threshold: int | None = None  # SEQSYNC_SPLIT_ABOVE
    in_trainer: bool = False
    requires_turn: bool = False
    can_defer_logits: bool = False
    has_large_arguments: bool = False  # of which a turn would copy more than it saves
    is_negligible: bool = False  # beside the turns of another model, as a text encoder is
    over_share: WholeNeed = WholeNeed()  # a ratio: its need over a rank's in the largest turn
    over_small: WholeNeed = WholeNeed()  # likewise, its activations over the most of a small call
    is_new: bool = False  # it is far longer than any measured turn, or of another kind
    may_measure: bool = False  # no measured turn is much like it, and a forward pass may run
    is_just_measured: bool = False  # by such a pass, which runs once and does not show the loss
    room: Room | None = None  # None for training under SEQSYNC_SPLIT=N, and for short validation
    prediction: Prediction | None = None  # None without a measured turn that is near enough


class Fit(NamedTuple):
    reason: Reason
    defers_logits: bool = False  # or else it would not fit
    may_fail: bool = False  # and must then take a turn after all
    least_ranks: int = 0  # of its turn; 0 stands for the largest group
    may_balance: bool = True  # it may get a turn although it fits, so that no rank waits long

    @property
    def is_whole(self) -> bool:
        return self.reason.route is CallRoute.WHOLE


def fit(batch: BatchFacts) -> Fit:
    if batch.requires_turn:
        return Fit(Reason.REQUIRED)
    found = _with_gradients(batch) if batch.has_gradients else _without_gradients(batch)
    if batch.threshold is not None:
        found = _by_threshold(batch, batch.threshold, found)
    if batch.has_large_arguments and batch.threshold != 0:
        reason = found.reason if found.is_whole else Reason.LARGE_ARGUMENTS
        return found._replace(reason=reason, may_balance=False)
    return found


def _if_short(batch: BatchFacts) -> Fit | None:
    """Returns None unless the call is short."""
    return Fit(Reason.SHORT) if batch.is_negligible else _if_within(batch.over_share, Reason.SHORT)


def _if_within(ratio: WholeNeed, reason: Reason) -> Fit | None:
    return Fit(reason, defers_logits=ratio.usual > 1) if min(ratio) <= 1 else None


def _by_memory(need: WholeNeed, allowed: float, free: float) -> Fit:
    defers = need.usual > allowed and need.deferred < need.usual
    if min(need) <= allowed:
        return Fit(Reason.FITS, defers)
    return Fit(Reason.LITTLE_MARGIN if min(need) <= free else Reason.TOO_LARGE, defers)


def _with_gradients(batch: BatchFacts) -> Fit:
    room, prediction = batch.room, batch.prediction
    short = _if_short(batch)
    if room is None:
        return short or _if_within(batch.over_small, Reason.SMALL) or Fit(Reason.NOT_SHORT)
    turn_fits = prediction is not None and prediction.in_turn[-1] <= room.for_training
    if batch.is_just_measured and turn_fits:  # Only a whole step in turns shows all its memory.
        return Fit(Reason.UNMEASURED)
    found = Fit(Reason.UNMEASURED)
    if prediction:
        found = _by_memory(prediction.whole, room.for_training, room.for_training / USABLE)
        found = found._replace(
            least_ranks=_least_ranks(prediction, room), may_balance=turn_fits or not found.is_whole
        )
    if found.is_whole:
        return found
    if short:
        return short._replace(least_ranks=found.least_ranks)
    is_tight = room.free < _TIGHT * room.missing_gradients + room.communicator
    return Fit(Reason.TIGHT) if batch.may_measure and is_tight and not turn_fits else found


def _least_ranks(prediction: Prediction, room: Room) -> int:
    """Returns the size of the smallest group on which a turn fits, or 0 for the largest."""
    may_open = (len(room.open_sizes) + 1) * room.communicator <= _FOR_COMMUNICATORS * room.free
    for ranks, nbytes in enumerate(prediction.in_turn[:-1], start=2):
        is_open = ranks in room.open_sizes
        needed = nbytes if is_open else nbytes + room.communicator
        if (is_open or may_open) and needed <= room.for_training:
            return ranks
    return 0


def is_short_validation(tokens: float, in_trainer: bool) -> bool:
    """Says whether a call without gradients runs whole, whatever the memory."""
    return tokens <= PROMPT_TOKENS and not in_trainer


def _without_gradients(batch: BatchFacts) -> Fit:
    room, prediction = batch.room, batch.prediction
    if is_short_validation(batch.tokens, batch.in_trainer):
        return Fit(Reason.SHORT)
    if short := _if_short(batch):
        return short
    if room is None or prediction is None:
        return Fit(Reason.UNMEASURED)
    # The script keeps these tensors through its training step, whose peak they would raise.
    beside_training = USABLE * room.free - room.below_training_peak if batch.is_auto else 0
    if prediction.leaves > max(beside_training, 0):
        return Fit(Reason.LEAVES_TENSORS)
    return _with_second_attempt(prediction.whole, room, batch.is_auto)


def _with_second_attempt(need: WholeNeed, room: Room, may_raise_peak: bool) -> Fit:
    """Decides for a call without gradients, which can get a second attempt."""
    allowed = USABLE * room.free
    found = _by_memory(need, allowed, room.free)
    if found.is_whole and not may_raise_peak:
        found = _by_memory(need, min(allowed, room.below_training_peak), room.free)
        found = found if found.is_whole else found._replace(reason=Reason.NOT_SHORT)
    needed = need.deferred if found.defers_logits else need.usual
    return found._replace(may_fail=room.can_repeat and needed > _HARMLESS * room.free)


def _by_threshold(batch: BatchFacts, threshold: int, found: Fit) -> Fit:
    """Lets SEQSYNC_SPLIT_ABOVE overrule what was `found` without it."""
    reason = Reason.BELOW_LIMIT if batch.tokens <= threshold else Reason.ABOVE_LIMIT
    if not (batch.is_auto and threshold):
        return Fit(reason)
    # A limit may count on deferred logits, which only a long enough turn can find.
    if batch.has_gradients and batch.is_new:
        return found if found.reason is Reason.TIGHT else Fit(Reason.UNMEASURED)
    defers = batch.can_defer_logits and (found.defers_logits or not found.is_whole)
    least_ranks = found.least_ranks and max(found.least_ranks, math.ceil(batch.tokens / threshold))
    return Fit(reason, defers, least_ranks=least_ranks, may_balance=found.may_balance)


def fit_of_vae(
    nbytes: float, is_image: bool, is_auto: bool, threshold: int | None, room: Room
) -> Fit:
    """Decides for `encode` or `decode`, which need `nbytes`, and have no tokens to count."""
    if threshold == 0:
        return Fit(Reason.ABOVE_LIMIT)
    if math.isinf(nbytes):
        return Fit(Reason.UNMEASURED)
    plainly_fits = nbytes == 0 or (is_image and nbytes <= _FOR_IMAGES * room.free)
    return _with_second_attempt(WholeNeed(nbytes), room, may_raise_peak=is_auto or plainly_fits)
