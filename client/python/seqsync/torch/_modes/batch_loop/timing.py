"""Warns once if the turns lose much time to code that every rank repeats, such as a VAE."""

from __future__ import annotations

import time

import torch

from seqsync.errors import warn

_MEASURED = range(4, 12)  # turns; the first ones tune kernels, and measuring waits for the GPU
_SHARE = 0.25  # of a turn's time
_SECONDS = 0.05  # for each turn


class RepeatedWork:
    """Times training turns, and their part before the first split call."""

    def __init__(self) -> None:
        self._count = 0
        self._start = 0.0
        self._before_call = 0.0
        self._repeated = 0.0
        self._total = 0.0

    def begin_turn(self) -> None:
        self._start = self._now()

    def begin_first_call(self) -> None:
        self._before_call = self._now() - self._start

    def end_backward(self, ranks: int) -> None:
        self._repeated += self._before_call
        self._total += self._now() - self._start
        self._count += 1
        if self._count != _MEASURED.stop:
            return
        seconds = self._repeated / len(_MEASURED)
        if seconds >= _SECONDS and self._repeated >= _SHARE * self._total:
            warn(
                f"{self._repeated / self._total:.0%} of the time for a batch ({seconds:.2f} s) "
                f"passes before the model's call, in code that all {ranks} ranks of a group "
                "repeat, such as a VAE or a text encoder; train on cached latents and embeddings"
            )

    def _now(self) -> float:
        if self._count not in _MEASURED:
            return 0.0
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        return time.perf_counter()
