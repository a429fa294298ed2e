"""Logs what SEQSYNC_SPLIT=auto has found, once for all models."""

from __future__ import annotations

import bisect
import logging

from torch import nn

from seqsync._messages import format_size
from seqsync.torch._split.decision.fitting import BatchFacts, Fit
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model import watched
from seqsync.torch._split.model.short_calls import FoundLimit
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.reporting.training import training
from seqsync.torch._split.short.demand import Demand

_STEPS = 4  # after which all batches so far count as typical
_LOST_SHARE = 0.1  # of the time
_LOST_NS = 20_000_000_000  # A few slow steps must not count.


def note_prediction(
    model: WatchedModel,
    module: nn.Module,
    facts: BatchFacts,
    fit: Fit,
    demand: Demand,
    samples: int,
) -> None:
    """Notes a training call, and the most tokens that would fit whole in its place."""
    model.short_calls.reasons.add(fit.reason)
    # The optimizer's state exists after the first step.
    if not training.steps or module in model.short_calls.found_limits:
        return
    assert facts.room
    allowed = max(facts.room.for_training, 0)

    def bytes_of(tokens: int) -> float:
        return demand.bytes_of_whole(tokens, samples, facts.can_defer_logits)

    most = bisect.bisect(range(1, 1 << 40), allowed, key=bytes_of)
    model.short_calls.found_limits[module] = FoundLimit(most, int(allowed), type(module).__name__)


def before_step() -> None:
    _report_limit()
    _report_waits()


def _report_waits() -> None:
    if training.lost_ns < max(_LOST_NS, _LOST_SHARE * training.steps * training.usual_step_ns):
        return
    models = watched.models()
    if models and not any(x.short_calls.has_needed_turn or not x.run.is_auto for x in models):
        models[0].run.report(
            "costs over a tenth of the time, since the ranks wait for each other at every "
            "micro-batch. No batch of this group has needed a turn so far; sort or pack the "
            "samples by length, or unset the variable if the longest ones fit too"
        )


def _report_limit() -> None:
    models = [x for x in watched.models() if x.short_calls.found_limits]
    if not models or models[0].run.threshold() is not None:
        return
    run = models[0].run
    reasons = {reason for model in models for reason in model.short_calls.reasons}
    limits = [
        limit
        for model in models
        for module, limit in model.short_calls.found_limits.items()
        if module not in model.layers
    ]
    # One variable holds for all models. It would also split the batches that turns do not help.
    is_complete = (
        all(x in models for x in watched.models() if x.has_trained) or training.steps >= _STEPS
    )
    if limits and is_complete and reasons.isdisjoint((Reason.NO_SAVING, Reason.FITS_AS_PLAIN)):
        tokens, nbytes, name = min(limits)
        run.report(
            f"finds that a batch of {name} fits one rank with up to {tokens} tokens, in "
            f"{format_size(nbytes)}; to keep that limit in every run, set "
            f"SEQSYNC_SPLIT_ABOVE={tokens}",
            logging.INFO,
        )
    are_all_split = training.steps >= _STEPS and training.split_batches == training.batches
    if are_all_split and Reason.LITTLE_MARGIN in reasons and Reason.TOO_LARGE not in reasons:
        run.report(
            "has split every batch so far, since each would leave less than 30 % of the free "
            "memory; the run may also fit without the variable, and would then be faster"
        )
