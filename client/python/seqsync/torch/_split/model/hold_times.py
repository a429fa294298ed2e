"""Measures how long a script takes between a call and its backward pass.

In a relay, the ranks run that code one after another. If it outlasts a forward pass, as a teacher
or a decoder in the loss does, a replay is faster. Both give the same gradients.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any

import torch

_LEAST_SECONDS = 0.1
_IN_A_ROW = 2  # slow holds; a single one may have compiled the loss


class HoldTimes:
    """Times a model's forward passes, and the script's code after them.

    It never waits for a GPU, whose times it reads at a later call.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._marks: list[Any] = []  # around the forward pass, and then around the hold
        self._slow_in_a_row = 0

    def _mark(self) -> Any:
        if self._device.type != "cuda":
            return time.perf_counter()
        event = torch.cuda.Event(enable_timing=True)
        event.record(torch.cuda.current_stream(self._device))
        return event

    @contextlib.contextmanager
    def timing_forward(self) -> Iterator[None]:
        start = self._mark()
        yield
        self._marks = [start, self._mark()]

    def begin(self) -> None:
        """Marks the return of the call to the script."""
        if self._marks:  # a short call is not timed
            self._marks = [*self._marks[:2], self._mark()]

    def end(self) -> None:
        """Marks the start of the call's backward pass."""
        if len(self._marks) == 3:
            self._marks.append(self._mark())

    def are_slow(self) -> bool:
        """Returns whether the script's code has outlasted the forward pass in recent calls."""
        marks = self._marks
        if len(marks) == 4 and (isinstance(marks[3], float) or marks[3].query()):
            is_slow = _seconds(*marks[2:]) > max(_seconds(*marks[:2]), _LEAST_SECONDS)
            self._slow_in_a_row = self._slow_in_a_row + 1 if is_slow else 0
            self._marks = []
        return self._slow_in_a_row >= _IN_A_ROW


def _seconds(start: Any, end: Any) -> float:
    return float(end - start if isinstance(start, float) else start.elapsed_time(end) / 1000)
