"""Finds the later calls of a trainer's step that need no meeting, and plans such a call.

See Note [Looking ahead] in short/ahead.py.
"""

from __future__ import annotations

from torch import nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core import streams
from seqsync.torch._models.arguments import Inputs
from seqsync.torch._models.cost import Cost
from seqsync.torch._split.calls import facts
from seqsync.torch._split.decision import agreement
from seqsync.torch._split.decision.agreement import Summary
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.short.ahead import ExpectedCall
from seqsync.torch._split.short.planner import TurnPlan
from seqsync.torch._split.short.tokens import Shape
from seqsync.torch._split.turns import request


def looking_ahead(
    model: WatchedModel, module: nn.Module, inputs: Inputs, shape: Shape, own: Summary
) -> tuple[Summary, list[ExpectedCall]]:
    """Completes the summary of a trainer's call, and returns it with the `later_calls`."""
    later = later_calls(model, module, inputs, own.cost) if own.fits_whole else []
    # A second call in one batch has no measurement until all ranks have made one together.
    is_short = model.short_calls.limits(module, True).over_share(shape, 0, False).usual <= 1
    summary = own._replace(
        later_batches=model.short_calls.ahead.later_batches,
        may_run_alone=own.fits_whole or is_short,
        later_calls=len(later),
    )
    return summary, later


def later_calls(
    model: WatchedModel, module: nn.Module, inputs: Inputs, cost: Cost
) -> list[ExpectedCall]:
    """Returns the next calls that neither need a turn nor would gain from one.

    The `inputs` and the `cost` are those of the present call.
    """
    calls, costs = [], []
    for later in model.short_calls.ahead.later_inputs(inputs):
        shape = _shape_of(model, later)
        if shape is None:
            break
        found = facts.assess(model, module, later, shape, in_trainer=True)
        if not found.fit.is_whole:
            break
        calls.append(ExpectedCall(shape, found.fit.defers_logits))
        costs.append(facts.cost_for_balance(model, module, found, shape))
    if not any(x.flops for x in costs):
        return calls
    if not model.short_calls.has_planner:  # Creating one would be collective.
        return []
    batches = model.short_calls.ahead.batches
    question = agreement.question_of_step(cost, costs, batches, model.runtime.group.size)
    ranks, *_ = model.short_calls.planner().plan(*question)
    return calls[: costs.index(max(costs))] if ranks > 1 else calls


def plan_without_meeting(model: WatchedModel, module: nn.Module, inputs: Inputs) -> TurnPlan:
    """Returns the plan on which the ranks have agreed at an earlier call."""
    ahead = model.short_calls.ahead
    assert ahead.skipped
    expected, defers_logits = ahead.skipped
    ahead.end_skipped_call()
    shape = _shape_of(model, inputs) or expected
    if shape != expected:
        ahead.is_trusted = False
        fit = facts.assess(model, module, inputs, shape, in_trainer=True).fit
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
