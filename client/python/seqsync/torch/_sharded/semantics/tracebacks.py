"""Makes the traceback of an exception in a model read as it does in one process.

Each wrapped module and each operator on a sharded tensor adds several frames of seqsync, which
would outnumber those of the model. Two of them stay, the outermost and the one that has raised:

    train.py, in main
    seqsync/torch/_models/wrap.py, in run
    model.py, in forward
    seqsync/torch/_sharded/rules/linear.py, in ...

With `SEQSYNC_TRACEBACK=1` all frames stay, for bug reports.
"""

from __future__ import annotations

import os
from types import TracebackType

from torch.utils import checkpoint

from seqsync._packages import is_of_seqsync
from seqsync.torch._internals.compat import uncompiled

# All functions that `torch.compiler.disable` returns share these code objects.
_DISABLE_WRAPPERS = (
    uncompiled(lambda: None, recursive=True).__code__,
    uncompiled(lambda: None, recursive=False).__code__,
)


@uncompiled
def shorten(error: BaseException) -> None:
    """Removes the frames of seqsync from `error` and from the exceptions that have led to it."""
    # A checkpoint ends every recomputation with an exception, which nobody sees.
    if type(error).__module__ == checkpoint.__name__:
        return
    if os.environ.get("SEQSYNC_TRACEBACK") == "1":
        return
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()  # causes can form a loop
    while pending:
        exception = pending.pop()
        if exception is None or id(exception) in seen:
            continue
        seen.add(id(exception))
        if exception.__traceback__ is not None:
            _unlink_hidden(exception.__traceback__)
        pending += [exception.__cause__, exception.__context__]


def _unlink_hidden(entry: TracebackType) -> None:
    """Works in place, since a bare `raise` of Python 3.10 ignores a new `__traceback__`."""
    while entry.tb_next is not None:
        if _is_hidden(entry.tb_next):
            entry.tb_next = entry.tb_next.tb_next
        else:
            entry = entry.tb_next


def _is_hidden(entry: TracebackType) -> bool:
    callee = entry.tb_next
    if callee is None:  # without it, a fault of seqsync would look like one of the model
        return False
    if entry.tb_frame.f_code in _DISABLE_WRAPPERS:  # the model may have such wrappers too
        return is_of_seqsync(callee.tb_frame)
    return is_of_seqsync(entry.tb_frame)
