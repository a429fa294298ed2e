"""Warns if the host launches a model's layers more slowly than its GPU runs them.

Before an attention call, the host records an event, pauses, and records another. A GPU that still
has work passes both at once, later. One that has run out of work sees the pause between them:

    host        | launches ... | A   pause   B |
    busy GPU    | kernels ....................... A B |
    idle GPU    | kernels |      A           B

The events are read in a later step, once they have passed, so the host never waits for the GPU.
"""

from __future__ import annotations

import time
from typing import Any

import torch

from seqsync.errors import warn
from seqsync.torch._transport.memory import has_passed

# Earlier training steps compile and tune kernels, and step 8 counts activations.
PROBED_STEPS = 5, 6, 7, 9
PAUSE_SECONDS = 1e-4  # far more than a GPU takes to pass an event
_PROBES_MAX = 32  # in a step
# The first attention calls plan the step, and may find a GPU that has waited for the data loader.
_PROBES_IGNORED = 2
_IDLE_SHARE = 0.75  # of the others


class IdleProbes:
    """The pairs of events of one model."""

    def __init__(self) -> None:
        self._pairs: dict[int, list[tuple[Any, Any]]] = {}  # by training step

    def add(self, step: int, device: torch.device) -> None:
        if step not in PROBED_STEPS or torch.cuda.is_current_stream_capturing():
            return
        pairs = self._pairs.setdefault(step, [])
        if len(pairs) == _PROBES_MAX:
            return
        stream = torch.cuda.current_stream(device)
        before = _timed_event()
        after = _timed_event()
        before.record(stream)
        time.sleep(PAUSE_SECONDS)
        after.record(stream)
        pairs.append((before, after))

    def discard(self, step: int) -> None:
        """Without the probes of each step, there is no warning."""
        self._pairs.pop(step, None)

    def evaluate(self, step: int) -> None:
        """Warns if the GPU was idle in each probed step. It reads the events only once."""
        if not self._pairs or step <= PROBED_STEPS[-1]:
            return
        steps = list(self._pairs.values())
        if not all(has_passed(event) for pairs in steps for pair in pairs for event in pair):
            return
        self._pairs = {}
        if len(steps) == len(PROBED_STEPS) and all(map(_was_idle, steps)):
            warn(
                "the forward pass is bound by the host: in most layers, the GPU has run out of "
                "work before Python launches the attention; compile the model with "
                "torch.compile(model), or give each rank more tokens"
            )


def _timed_event() -> Any:
    event_type: Any = torch.cuda.Event
    return event_type(enable_timing=True)


def _was_idle(pairs: list[tuple[Any, Any]]) -> bool:
    pause_ms = 1e3 * PAUSE_SECONDS
    idle = [before.elapsed_time(after) > pause_ms / 2 for before, after in pairs[_PROBES_IGNORED:]]
    return bool(idle) and sum(idle) >= _IDLE_SHARE * len(idle)
