"""Notices that a rank needs the others between a call and its backward pass.

    loss = model(batch)             # returns on one rank, while the others wait in their call
    accelerator.gather(loss)        # would never end

The rank that has returned *holds* its group, and must let it go before such a line.
"""

from __future__ import annotations

import atexit
import dataclasses
import functools
import threading
import weakref
from typing import Protocol

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.turns import collectives
from seqsync.torch._models.turns.adapter import process
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import source_line


class Waiting(Protocol):
    """A call that has returned, and has had no backward pass."""

    def release(self, cause: str | None) -> None: ...


@dataclasses.dataclass
class _Calls:
    held: Waiting | None = None
    waiting: weakref.WeakSet[Waiting] = dataclasses.field(default_factory=weakref.WeakSet)
    thread: int | None = None  # that has made the latest call
    is_busy: bool = False  # seqsync's own code or a pass is running
    obstacle: str | None = None  # the first reason why the running pass cannot be a turn


calls = _Calls()


def release(cause: str | None = None) -> None:
    """Lets the other ranks return from their calls. `cause` says what needs them, for the log."""
    if calls.is_busy or not calls.waiting:
        return
    if cause and compat.in_backward():
        cause += " in the backward pass"
    elif cause:
        cause += f" at {source_line()}"
    for call in list(calls.waiting):
        forget(call)
        call.release(cause)


def forget(call: Waiting) -> None:
    calls.waiting.discard(call)
    if calls.held is call:
        calls.held = None


@functools.cache
def install() -> None:
    _patches.before_optimizer_step(_before_step)
    _patches.group_functions(lambda: release("a change of the process groups"))
    atexit.register(release)  # before the jobs close, whose handler is older
    collectives.watch(_before_collective)


def _before_step(optimizer: object) -> None:
    if calls.is_busy and process.turn:
        raise UnsupportedError(
            f"{type(optimizer).__name__} steps inside the backward pass, which runs once for each "
            "batch of a group; step it after backward()"
        )
    release("an optimizer step")


def _before_collective() -> None:
    if calls.is_busy:
        if operand_log.active.log is not None and (line := collectives.line_of_script()):
            _note_obstacle(f"the collective at {line} needs the batches of all ranks at once")
        return
    if compat.in_backward() or is_on_script_thread():
        release("a collective")


def rules_out_turns(name: str, need: str) -> bool:
    """Returns whether a turn is running. Its call then starts again as the script's code."""
    if not (calls.is_busy and process.turn):
        return False
    text = f"{name} at {source_line()} {need}"
    if compat.in_backward():
        raise UnsupportedError(
            f"{text}, but is in the backward pass of a turn; move it behind that"
        )
    _note_obstacle(text)
    return True


def too_late(obstacle: str) -> UnsupportedError:
    return UnsupportedError(
        f"{obstacle}, but the model has begun to call it in the midst of a group's turns; call it "
        "for every batch, or outside the model"
    )


def _note_obstacle(text: str) -> None:
    if process.turn and not process.turn.is_split:  # the idle ranks would not come
        raise too_late(text)
    calls.obstacle = calls.obstacle or text


def is_on_script_thread() -> bool:
    """Another thread may save a checkpoint meanwhile, but cannot stop the script for a pass."""
    return calls.thread == threading.get_ident()
