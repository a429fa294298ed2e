"""Counts the script's optimizer steps, and the batches and tokens that they train on."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections import Counter, deque
from collections.abc import Iterator

from torch.utils.weak import WeakIdKeyDictionary

_STEPS_KEPT = 8
_MODULES_MAX = 4096  # in a script that never steps


class Training:
    """Holds the totals of this rank."""

    def __init__(self) -> None:
        self.calls = 0  # of any watched module, also without gradients
        self.backward_passes = 0  # of the script
        self.reset()

    def reset(self) -> None:
        """Starts the totals of a new run."""
        self.steps = 0
        self.batches = 0
        self.split_batches = 0
        self.step_tokens = 0
        self.step_ns = 0
        self.usual_step_ns = 0
        self.step_wait_ns = 0  # for other ranks, between the micro-batches of the last step
        # Even the slowest rank of the group has waited so long, and the plain run's would not.
        self.least_wait_ns = 0
        self.lost_ns = 0  # the sum of `least_wait_ns` over all steps
        self._wait_ns = 0
        self._durations: deque[int] = deque(maxlen=_STEPS_KEPT)
        self._stepped_at = time.monotonic_ns()
        self._tokens: Counter[int] = Counter()  # since then, by the id of a module
        self._optimizers = WeakIdKeyDictionary()  # of the latest step, each with `calls` by then

    def add_batch(self, module: object, tokens: int, is_split: bool) -> None:
        """Counts a call with gradients. `tokens` is 0 if they are unknown."""
        self.batches += 1
        self.split_batches += is_split
        if len(self._tokens) < _MODULES_MAX:
            self._tokens[id(module)] += tokens

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Surrounds the wait for the other ranks before a training call."""
        start = time.monotonic_ns()
        yield
        if self._tokens:  # Before the first call of a step, the plain run waits too.
            self._wait_ns += time.monotonic_ns() - start

    def add_update(self, optimizer: object) -> bool:
        """Notes that `optimizer` has stepped, and returns whether that is a new step of the script.

        A script may have several optimizers, and ZeRO steps one once for each part of its weights.
        So a new step needs an optimizer that steps again, with a call of a model in between.
        """
        is_new = not self._optimizers or self._optimizers.get(optimizer, self.calls) != self.calls
        if is_new:
            self._optimizers.clear()
            self._end_step()
        self._optimizers[optimizer] = self.calls
        return is_new

    def _end_step(self) -> None:
        now = time.monotonic_ns()
        self.step_ns = now - self._stepped_at
        self._stepped_at = now
        self._durations.append(self.step_ns)
        self.usual_step_ns = statistics.median_low(self._durations)
        # A batch that passes through several models, or through single layers, counts once.
        self.step_tokens = max(self._tokens.values(), default=0)
        self._tokens.clear()
        self.lost_ns += self.least_wait_ns
        self.step_wait_ns, self._wait_ns, self.least_wait_ns = self._wait_ns, 0, 0
        self.steps += 1


training = Training()
