"""Holds the state of this process, and the numbers by which the ranks name their objects.

    register(y)     # in an order, all ranks give their shard of a result the same number

A helper keeps its object until the script frees its own, and says so with the next message.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Any, TypeVar

import torch

from seqsync._launching.helpers import Channel, Helpers
from seqsync.errors import Error
from seqsync.torch._core.context import Context
from seqsync.torch._transport.group import Group

T = TypeVar("T")

_NUMBER = "_seqsync_number"


class UnsendableError(Exception):
    """Says that an argument has no meaning in a helper. Nothing has been sent."""


class _Process:
    context: Context  # of the one job, which serves all models
    device = torch.device("cpu")  # on which the ranks compute
    helpers: Helpers | None = None  # only in the script
    channel: Channel | None = None  # only in a helper
    messages = 0  # that the script has sent
    orders = 0  # so far in this job
    layouts = 0  # a hash of the layouts of their results, which the ranks compare
    next_number = 0
    first_number = 0  # of the present helpers
    earlier_loss = ""  # says why those before them are gone

    @property
    def group(self) -> Group:
        return self.context.runtime.group

    @property
    def script(self) -> Helpers:
        """The helpers, for code that only the script runs."""
        assert self.helpers
        return self.helpers


process = _Process()
lock = threading.RLock()  # The helpers need one sequence of messages from all threads.
objects: dict[int, Any] = {}  # in a helper, by their numbers
freed: deque[int] = deque()  # in the script, since the latest message


class _ScriptNumber(int):
    free = freed.append  # Python clears the globals at its exit.

    def __del__(self) -> None:
        self.free(self + 0)


class Box:
    """Holds a value that is another on each rank."""

    def __init__(self, value: Any = None) -> None:
        self.value = value


def register(x: T) -> T:
    """Gives `x` the next number."""
    number = process.next_number
    process.next_number += 1
    if process.helpers:
        vars(x)[_NUMBER] = _ScriptNumber(number)
    else:
        vars(x)[_NUMBER] = number
        objects[number] = x
    return x


def has_number(x: object) -> bool:
    return _NUMBER in getattr(x, "__dict__", ())


def is_shared(x: object) -> bool:
    """Returns whether the present helpers know `x`."""
    return bool(vars(x).get(_NUMBER, -1) >= process.first_number)


def number_of(x: object) -> int:
    number = int(vars(x)[_NUMBER])
    if number < process.first_number:
        raise Error(
            f"this tensor was split over helpers that are gone, since {process.earlier_loss}; call "
            "the model again, and clear any cache that it keeps between its calls",
            "WORKER_LOST",
        )
    return number


def look_up(number: int) -> Any:
    return objects[number]
