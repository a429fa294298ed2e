"""The exceptions and the warnings of seqsync."""

from __future__ import annotations

import functools
import re
import sys
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any

from seqsync import _packages

# Scripts, accelerate and Lightning skip or shrink a batch after a RuntimeError with such a phrase.
# They would swallow an error that quotes one, and the ranks would go on out of step. Where all
# can skip the batch, they get an `OutOfMemoryError` instead: see torch/_core/out_of_memory.py.
# A phrase may stand anywhere in a sentence, so its replacement has the same grammar.
_MEMORY_PHRASES = {
    "out of memory": "short of memory",
    "can't allocate memory": "could not allocate memory",
    "CUDNN_STATUS_NOT_SUPPORTED": "status NOT_SUPPORTED",
    "PT_DEVMEM Allocation failed": "PT_DEVMEM allocation has failed",
}


class Error(RuntimeError):
    """A failure of seqsync: a wrong call, ranks that disagree, a limit, or a failed rank or node.

    The message gives the cause, the ranks and nodes involved, and a remedy. If an exception on one
    rank ends the job, the other ranks raise an `Error` that quotes it, such as
    "rank 1: ValueError: ...".

    Args:
        message: The text of the error.
        code: The kind of failure.

    Attributes:
        code: The kind of failure, such as "INVALID", "TIMEOUT" or "WORKER_LOST". Programs should
            test this, not the message. docs/cluster/error-codes.md lists all codes.

    Example:
        try:
            seqsync.torch.parallelize(model)(**next(iter(loader))).loss.backward()
        except seqsync.Error as error:
            if error.code in ("WORKER_LOST", "PEER_LOST"):
                raise SystemExit(75) from error  # for the launcher to restart the job
            raise
    """

    def __init__(self, message: str, code: str = "INVALID") -> None:
        if isinstance(message, str):  # like any exception, it may be given another object
            for phrase, replacement in _MEMORY_PHRASES.items():
                message = re.sub(phrase, replacement, message, flags=re.IGNORECASE)
        super().__init__(message)
        self.code = code


class UnsupportedError(Error):
    """A model, input or option that seqsync cannot compute exactly.

    If it ends the job, the other ranks raise an `UnsupportedError` too.

    Args:
        message: The text of the error, which names what is unsupported and the remedy.
        code: The kind of failure.

    Attributes:
        code: "UNSUPPORTED", unless another code was given.
    """

    def __init__(self, message: str, code: str = "UNSUPPORTED") -> None:
        super().__init__(message, code)


def may_be_from_unequal_calls(error: Error) -> bool:
    """Whether advice on the script's calls fits. It does not if a rank or a daemon has died."""
    if error.code == "WORKER_LOST":
        return "left the job" in str(error)  # the daemon's words for an end without an error
    return error.code not in ("DAEMON_LOST", "PEER_LOST", "SHUTDOWN", "UNREACHABLE")


class SeqsyncWarning(UserWarning):
    """The category of seqsync's warnings.

    They say that training is slower, or gives other values, than the script expects. So they are
    shown even if the script ignores all warnings or every `UserWarning`. To silence them, use a
    filter that names this category, the message or the module "seqsync".

    Args:
        message: The text of the warning.

    Example:
        import warnings

        warnings.filterwarnings("ignore", category=seqsync.SeqsyncWarning)
    """

    def __init__(self, message: str) -> None:
        super().__init__(message)


class _Process:
    """The scope of a warning that comes once in each process."""

    should_print: Callable[[str], bool] | None = None


_KEYS_MAX = 256  # of one scope; beyond that, the oldest warning may come again
_registry: dict[Any, Any] = {}  # in which Python remembers the warnings that it has shown
_issued: weakref.WeakKeyDictionary[object, deque[Hashable]] = weakref.WeakKeyDictionary()


def has_warned(key: Hashable, scope: object = _Process) -> bool:
    """Lets a caller skip a costly check whose warning `warn` would drop."""
    return key in _issued.get(scope, ())


def warn(text: str, key: Hashable = None, scope: object = _Process) -> None:
    """Issues a `SeqsyncWarning`, which only a filter that names it can silence.

    Of the warnings with one `key`, only the first is issued for each `scope`, such as a model or a
    class. The scope is not kept alive.
    """
    if key is not None:
        if has_warned(key, scope):
            return
        _issued.setdefault(scope, deque(maxlen=_KEYS_MAX)).append(key)

    action = _action_for(text)
    # A script that records warnings, or turns them into errors, gets them on every rank.
    shown_by = getattr(getattr(warnings, "_showwarnmsg_impl", None), "__self__", None)
    is_printed = action not in ("error", "ignore") and not isinstance(shown_by, list)
    if is_printed and _Process.should_print and not _Process.should_print(text):
        return
    if action is None:
        _show_once(text)
    else:
        module = sys._getframe(1).f_globals["__name__"]
        warnings.warn_explicit(text, SeqsyncWarning, *_place_of(text), module, _registry)


def _action_for(text: str) -> str | None:
    """Returns the action of the filters, or None if they ignore a warning without naming it."""
    first = None  # which is the one that Python obeys
    for action, message, category, module, _ in warnings.filters:
        names_module = "seqsync" in str(getattr(module, "pattern", module))
        if not issubclass(SeqsyncWarning, category) or (module and not names_module):
            continue
        if message and not message.match(text):
            continue
        first = first or action
        if action == "ignore" and (message or names_module or category is SeqsyncWarning):
            return first
    return None if first == "ignore" else first or "default"


@functools.lru_cache(maxsize=_KEYS_MAX)
def _place_of(_text: str) -> tuple[str, int]:
    """A warning keeps its first line, since Python would repeat it for each further one."""
    return _packages.script_place() or ("seqsync", 0)


@functools.lru_cache(maxsize=_KEYS_MAX)
def _show_once(text: str) -> None:
    warnings.showwarning(SeqsyncWarning(text), SeqsyncWarning, *_place_of(text))


def print_warnings_only_if(should_print: Callable[[str], bool]) -> None:
    """Lets the ranks of a job choose the one that prints a warning."""
    _Process.should_print = should_print
