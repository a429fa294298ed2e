"""Finds the later calls of a trainer's step that need no meeting, and plans such a call.

See Note [Looking ahead] in prediction/ahead.py.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from torch import nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._split.calls import fitting_facts
from seqsync.torch._split.decision.agreement import Summary
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.prediction.ahead import ExpectedCall
from seqsync.torch._split.prediction.planner import TurnPlan
from seqsync.torch._split.prediction.tokens import Shape
from seqsync.torch._split.turns import request


def looking_ahead(
    model: WatchedModel, module: nn.Module, inputs: Inputs, shape: Shape, own: Summary
) -> tuple[Summary, list[ExpectedCall]]:
    """Completes the summary of a trainer's call.

    It also returns the next calls that neither need a turn nor would gain from one.
    """
    ahead = model.short_calls.ahead
    ahead.note_flops(own.cost.flops)
    may_skip = own.fits_whole and not own.will_average  # after which all ranks must meet again
    later = list(_fitting_calls(model, module, inputs)) if may_skip else []
    for _, flops in later:
        ahead.note_flops(flops)
    ranks = model.runtime.group.size
    hidden = itertools.takewhile(lambda call: ahead.hides(call[1], ranks), later)
    calls = [call for call, _ in hidden]
    # A second call in one batch has no measurement until all ranks have made one together.
    is_short = model.short_calls.limits(module, True).over_share(shape, 0, False).usual <= 1
    summary = own._replace(
        later_batches=ahead.later_batches,
        may_run_alone=own.fits_whole or is_short,
        is_hidden=ahead.hides(own.cost.flops, ranks),
        later_calls=len(calls),
    )
    return summary, calls


def _fitting_calls(
    model: WatchedModel, module: nn.Module, inputs: Inputs
) -> Iterator[tuple[ExpectedCall, int]]:
    """Yields the calls after the one with these `inputs` and their FLOPs, while they fit whole."""
    for later in model.short_calls.ahead.later_inputs(inputs):
        shape = _shape_of(model, later)
        if shape is None:
            return
        found = fitting_facts.assess(model, module, later, shape, in_trainer=True)
        if not found.fit.is_whole:
            return
        cost = fitting_facts.cost_for_balance(model, module, found, shape)
        yield ExpectedCall(shape, found.fit.defers_logits), cost.flops


def plan_without_meeting(model: WatchedModel, module: nn.Module, inputs: Inputs) -> TurnPlan:
    """Returns the plan on which the ranks have agreed at an earlier call."""
    ahead = model.short_calls.ahead
    assert ahead.skipped
    expected, defers_logits = ahead.skipped
    ahead.end_skipped_call()
    shape = _shape_of(model, inputs) or expected
    if not shape.is_within(expected):
        ahead.is_trusted = False
        fit = fitting_facts.assess(model, module, inputs, shape, in_trainer=True).fit
        defers_logits = fit.defers_logits or not fit.is_whole
        if not fit.is_whole:
            model.say_once(
                f"a call of {type(module).__name__} runs unsplit, since it has larger inputs than "
                "the trainer's batch; from the next optimizer step on, such calls are split"
            )
    model.short_calls.input_sizes = shape.sizes
    return plan_alone(model, module, defers_logits)


def plan_alone(model: WatchedModel, module: nn.Module, defers_logits: bool) -> TurnPlan:
    """Returns the plan of a training call that runs whole, whatever the other ranks do."""
    heads = model.short_calls.limits(module, True).heads_in(module) if defers_logits else ()
    size = model.runtime.group.size
    return TurnPlan((), range(size), heads, [(0, 0)] * size)


def _shape_of(model: WatchedModel, inputs: Inputs) -> Shape | None:
    """Returns None if the call could not take a turn."""
    try:
        arguments = request.pack_arguments(inputs, streams.device_of(model.runtime.device))
    except UnsupportedError:
        return None
    return Shape.of(inputs, len(arguments.data))
