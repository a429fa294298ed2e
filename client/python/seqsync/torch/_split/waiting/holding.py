"""Notices that a rank needs the others between a call and its backward pass.

    loss = model(batch)             # returns on one rank, while the others wait in their call
    accelerator.gather(loss)        # would never end

The rank that has returned *holds* its group, and must let it go before such a line.
"""

from __future__ import annotations

import atexit
import functools
from collections.abc import Callable
from typing import Any

import torch

from seqsync import _patches
from seqsync._packages import with_script_line
from seqsync._patching import calling_first
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.call import collectives
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running, source_line
from seqsync.torch._split import phases
from seqsync.torch._split.decision.reasons import Reason, Why
from seqsync.torch._split.phases import CallState, Phase
from seqsync.torch._split.waiting.obstacles import StoppedTurn


@functools.cache
def install() -> None:
    """Watches for the lines that need the other ranks, for the rest of the process."""
    _patches.before_optimizer_step(_before_step)
    _patches.group_functions.wrap(calling_first(lambda: release("a change of the process groups")))
    # This runs before the jobs close, since their exit handler is older.
    atexit.register(release)
    _patches.handed_work.wrap(phases.start_thread, phases.submit_task)
    collectives.watch(_before_collective)


def release(cause: str | None = None, is_due: Callable[[CallState], bool] = bool) -> None:
    """Lets the other ranks return from the calls that await their backward pass.

    Args:
        cause: Says what needs those ranks, for the log.
        is_due: Selects the calls, if a background thread may have run the line for its own
            purpose. See Note [Threads of a call] in phases.py.
    """
    if phases.is_busy():
        return
    for call in filter(is_due, phases.of_process(Phase.HOLDING, Phase.RETURNED)):
        line = with_script_line(source_line())
        place = "in the backward pass" if compat.in_backward() else f"at {line}"
        call.release(cause and f"{cause} {place}")


def _before_step(optimizer: Any) -> None:
    if phases.of_thread(*phases.PASSES):
        raise UnsupportedError(
            f"{type(optimizer).__name__} steps inside the backward pass, which runs once for each "
            "batch of a group; step it after backward()"
        )

    def is_due(call: CallState) -> bool:
        stepped = (id(p) for group in optimizer.param_groups for p in group["params"])
        return call.is_on_script_thread() or bool(call.model and call.model.has_any_of(stepped))

    release("an optimizer step", is_due)


def _note_thread_of(arguments: tuple[object, ...]) -> None:
    """Keeps a background checkpoint from looking like a script that has gone on to a collective."""
    name = None if phases.is_busy() else compat.name_of_group(arguments)
    if name is not None and compat.is_background_group.get(name, True):
        is_default = name == torch.distributed.group.WORLD.group_name  # type: ignore[union-attr]
        compat.is_background_group[name] = phases.is_background_thread() and not is_default


def _before_collective(arguments: tuple[object, ...]) -> None:
    _note_thread_of(arguments)
    call = phases.of_thread(Phase.FORWARD)
    if call is None:
        for outer in phases.all_of_thread(Phase.AS_SCRIPT):  # whose obstacle is still there
            outer.has_met_obstacle = outer.has_met_obstacle or bool(collectives.line_of_script())
        release("a collective", CallState.is_on_script_thread)
        return
    is_in_model = operand_log.active.log is not None or running.turn is None  # or in its helper
    if is_in_model and (line := collectives.line_of_script()):
        _note_obstacle(call, Why(Reason.COLLECTIVE, with_script_line(line)))


def rules_out_turns(name: str, need: str) -> bool:
    """Returns whether this thread runs a turn. Its call then starts again as the script's code.

    Args:
        name: The function that the model has called, for the message.
        need: Says why a turn cannot run that function.
    """
    call = phases.of_thread(*phases.PASSES)
    if call is None:
        return False
    text = f"{name} at {with_script_line(source_line())} {need}"
    if compat.in_backward():
        raise UnsupportedError(
            f"{text}, but is in the backward pass of a turn; move it behind that"
        )
    call.is_obstacle_lasting = True
    _note_obstacle(call, Why(Reason.UNSUPPORTED, text))
    return True


def too_late(obstacle: Why) -> UnsupportedError:
    """Returns the error for an obstacle that appears after the first turn of a call."""
    return UnsupportedError(
        f"{obstacle}. The model has begun to run that line in the midst of a group's turns; run it "
        "for every batch, or outside the model"
    )


def _note_obstacle(call: CallState, why: Why) -> None:
    call.obstacle = call.obstacle or why
    if running.turn and call.rewind and not call.runs_collectives:
        raise StoppedTurn(str(why))
    if running.turn and not running.turn.is_split:  # the idle ranks would not come
        raise too_late(why)
