"""Prints the command's progress in few lines."""

from __future__ import annotations

import os
import sys
import time

_PREFIX = "seqsync-compare: "
_FIRST_STATUS_SECONDS = 60


class ProgressLines:
    def __init__(self) -> None:
        self._started = time.monotonic()
        self._next_status_seconds: float = _FIRST_STATUS_SECONDS
        self._erase = "\r\x1b[K" if sys.stderr.isatty() else ""

    def say(self, text: str) -> None:
        print(self._erase + _PREFIX + text, file=sys.stderr, flush=True)

    def status(self, text: str) -> None:
        """On a terminal, the next line replaces it. A log gets one as the time doubles."""
        seconds = time.monotonic() - self._started
        if self._erase:
            columns = os.get_terminal_size(sys.stderr.fileno()).columns or 80
            print(
                self._erase + (_PREFIX + text)[: columns - 1], end="", file=sys.stderr, flush=True
            )
        elif seconds >= self._next_status_seconds:
            self._next_status_seconds = 2 * seconds
            self.say(text)
