"""Says once, for all models, if SEQSYNC_SPLIT splits more or less than its user may expect."""

from __future__ import annotations

import logging

from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model import watched
from seqsync.torch._split.reporting.training import training

_STEPS = 4  # after which all batches so far count as typical
_LOST_SHARE = 0.1  # of the time
_LOST_NS = 20_000_000_000  # A few slow steps must not count.


def before_step() -> None:
    _report_margin()
    _report_waits()
    _report_small_calls()


def _report_small_calls() -> None:
    for model in watched.models():
        if Reason.SMALL in model.short_calls.reasons:
            model.run.report(
                "runs batches whole that need at most 1/16 of the GPU; "
                "SEQSYNC_SPLIT_ABOVE=0 splits every batch",
                logging.INFO,
            )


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


def _report_margin() -> None:
    models = watched.models()
    reasons = {reason for model in models for reason in model.short_calls.reasons}
    are_all_split = training.steps >= _STEPS and training.split_batches == training.batches
    if are_all_split and Reason.LITTLE_MARGIN in reasons and Reason.TOO_LARGE not in reasons:
        if models[0].run.threshold() is None:
            models[0].run.report(
                "has split every batch so far, since each would leave less than 30 % of the free "
                "memory; the run may also fit without the variable, and would then be faster"
            )
