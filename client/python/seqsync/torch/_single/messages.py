"""Sends one message to the helpers. None waits for an answer, except for `ask`.

    tell(function, box)     # only the helpers run it
    ask(function)           # likewise, and returns their results
    release(value)          # ends their innermost `serve`, which returns `value`

orders.py has the fourth kind, which the script runs too.
"""

from __future__ import annotations

import enum
import io
import pickle
import re
import threading
import traceback
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

import torch

from seqsync import _packages
from seqsync.errors import Error, UnsupportedError
from seqsync.torch._core.kernel_settings import KernelSettings
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._single import settings
from seqsync.torch._single.process import freed, has_number, lock, look_up, number_of, process
from seqsync.torch._single.settings import OrderModes

T = TypeVar("T")

_END_SECONDS = 1.0  # for the news that a helper has ended, which says more than the job's error


class MessageKind(enum.IntEnum):
    ORDER = enum.auto()
    TELL = enum.auto()
    ASK = enum.auto()
    RELEASE = enum.auto()
    FAILED = enum.auto()  # The latest order has raised in the script.


class _Thread(threading.local):
    in_checkpoint = False
    checkpoint: Any = None  # the innermost non-reentrant one; see checkpoints.py


class Latest:
    """Has what the helpers know from earlier messages. A message brings only the changes."""

    modes = OrderModes()
    kernels: KernelSettings | None = None


thread = _Thread()


class NumberPickler(pickle.Pickler):
    """Pickles each object that the ranks have registered as its number."""

    def __init__(self) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file, pickle.HIGHEST_PROTOCOL)

    def reducer_override(self, x: Any) -> Any:
        return (look_up, (number_of(x),)) if has_number(x) else NotImplemented

    def dumps(self, value: object) -> bytes:
        self.dump(value)
        return self._file.getvalue()


def send(
    kind: MessageKind,
    data: bytes,
    saving: int | None = None,
    offloads: bool = False,
    reads_kernels: bool = True,
) -> None:
    """Call it with the lock. Without `reads_kernels`, no choice of kernels affects the message."""
    call = running.call
    modes = OrderModes(
        number_of(call) if has_number(call) else None,
        thread.in_checkpoint,
        saving,
        offloads,
        torch.is_inference_mode_enabled(),
        settings.switches(),
    )
    kernels = KernelSettings.present() if reads_kernels else Latest.kernels
    new_modes = None if modes == Latest.modes else modes
    new_kernels = None if kernels == Latest.kernels else kernels
    Latest.modes = modes
    Latest.kernels = kernels
    numbers = [freed.popleft() for _ in range(len(freed))]
    process.messages += 1
    process.script.send(int(kind), new_modes, new_kernels, process.next_number, numbers, data)


def tell(function: Callable[..., object], *arguments: object) -> None:
    with lock:
        send(MessageKind.TELL, NumberPickler().dumps((function, arguments)))


def ask(seconds: float, function: Callable[..., T], *arguments: object) -> list[T]:
    with lock:
        send(MessageKind.ASK, NumberPickler().dumps((function, arguments)))
        return process.script.answers(seconds)


def release(value: object = None) -> None:
    with lock:
        send(MessageKind.RELEASE, NumberPickler().dumps((None, value)))


def on_all_ranks(call: SplitCall | None, function: Callable[..., T], *arguments: object) -> T:
    """Runs `function`, which the other ranks run at the same point. It sends no orders."""
    earlier = running.is_agreed, running.call, running.scope
    running.is_agreed = True
    running.call = call
    running.scope = None
    try:
        return function(*arguments)
    finally:
        running.is_agreed, running.call, running.scope = earlier


def give_up(error: BaseException) -> NoReturn:
    """Ends the helpers, which may be in another collective, and raises the cause of `error`."""
    helpers = process.script
    is_refusal = isinstance(error, UnsupportedError)  # of which the helpers may have died
    if isinstance(error, Error) and not is_refusal:
        helpers.look(_END_SECONDS)
    cause = None if is_refusal else helpers.loss
    if not cause and isinstance(error, Error) and error.code in ("TIMEOUT", "WORKER_LOST"):
        cause = with_names(str(error))
    helpers.give_up(cause or f"a split call was ended by {type(error).__name__}")
    if cause is None or not isinstance(error, Exception) or _is_of_script(error):
        raise error
    if "OutOfMemoryError" in cause:  # The script may have a handler for that.
        raise torch.cuda.OutOfMemoryError(cause) from None
    raise Error(cause, getattr(error, "code", None) or "WORKER_LOST") from None


def _is_of_script(error: Exception) -> bool:
    """Returns True if the script's own code has raised it, such as its handler of a signal."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    return _packages.package_of(str(frame.f_globals.get("__name__"))) not in ("seqsync", "torch")


def with_names(text: str) -> str:
    """Says which helper a rank is. The script knows no ranks."""
    helpers = process.script

    def name(match: re.Match[str]) -> str:
        rank = int(match[1])
        return f"{match[0]} ({helpers.name_of(rank)})" if 0 < rank < helpers.size else match[0]

    return re.sub(r"\branks? \[?(\d+)\]?", name, text)
