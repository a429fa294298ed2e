"""Notices that a rank needs the others between a call and its backward pass.

    loss = model(batch)             # returns on one rank, while the others wait in their call
    accelerator.gather(loss)        # would never end

The rank that has returned *holds* its group, and must let it go before such a line. Every
collective passes PyTorch's dispatcher, also from C++, and so is seen before it can block.
"""

from __future__ import annotations

import atexit
import dataclasses
import functools
import sys
import threading
import weakref
from types import FrameType
from typing import Protocol

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.turns.adapter import process
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running, source_line

# A collective from these modules moves weights, gradients or shards, and not the script's values.
OF_FRAMEWORKS = "seqsync.torch._transport", "deepspeed.", "colossalai.", "torch.nn.parallel."
OF_FRAMEWORKS += "torch.distributed.fsdp", "torch.distributed._composable"
OF_FRAMEWORKS += "torch.distributed.tensor", "torch.distributed._tensor"
_PASSING = "torch.", "seqsync.", "accelerate.", "lightning.", "contextlib"


class Waiting(Protocol):
    """A call that has returned, and has had no backward pass."""

    def release(self, cause: str | None) -> None: ...


@dataclasses.dataclass
class _Calls:
    held: Waiting | None = None
    waiting: weakref.WeakSet[Waiting] = dataclasses.field(default_factory=weakref.WeakSet)
    thread: int | None = None  # that has made the latest call
    is_busy: bool = False  # seqsync's own code or a pass is running
    collective_in_model: str | None = None  # the line of the first in the running pass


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
def install() -> object:
    """Returns the patch of the collectives, which lasts since it is cached."""
    _patches.before_optimizer_step(_before_step)
    _patches.group_functions(lambda: release("a change of the process groups"))
    atexit.register(release)  # before the jobs close, whose handler is older
    return _patches.collective_operators(compat.collective_operators(), _before_collective)


def _before_step(optimizer: object) -> None:
    if calls.is_busy and process.turn:
        raise UnsupportedError(
            f"{type(optimizer).__name__} steps inside the backward pass, which runs once for each "
            "batch of a group; step it after backward()"
        )
    release("an optimizer step")


def _before_collective() -> None:
    if calls.is_busy:
        is_in_forward = operand_log.active.log is not None
        if is_in_forward and not running.in_marked_module:
            calls.collective_in_model = calls.collective_in_model or _line_of_script()
        return
    if compat.in_backward() or is_on_script_thread():
        release("a collective")


def is_on_script_thread() -> bool:
    """Another thread may save a checkpoint meanwhile, but cannot stop the script for a pass."""
    return calls.thread == threading.get_ident()


def _line_of_script() -> str | None:
    """Returns the line that has called the running collective, unless a framework has."""
    frame: FrameType | None = sys._getframe()
    while frame:
        module_name = str(frame.f_globals.get("__name__"))
        if module_name.startswith(OF_FRAMEWORKS):
            return None
        if not module_name.startswith(_PASSING):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return None
