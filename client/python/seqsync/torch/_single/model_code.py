"""Surrounds the model's code, in a split call and in the recomputation of a checkpoint."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from seqsync._patching import patched
from seqsync.errors import warn
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import Scope, SplitCall, running
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._single import flex
from seqsync.torch._single.operators import SplittingMode


@contextlib.contextmanager
def inside(call: SplitCall | None, scope: Scope | None = None) -> Iterator[None]:
    """A helper cannot get a compiled graph, so compiled layers run without their compiler."""
    with contextlib.ExitStack() as stack:
        if call and SplittingMode not in map(type, compat.function_modes()):
            stack.enter_context(SplittingMode())
        if call:
            stack.enter_context(compat.without_compiler())
            stack.enter_context(flex.taking_over())
        stack.enter_context(patched(running, "is_agreed", False))
        stack.enter_context(entered(call, scope))
        yield


def warn_of_compiled(name: str) -> None:
    warn(
        f"the compiled layers of {name} run uncompiled while it is split, since helpers run single "
        "operators; they run compiled in calls of up to SEQSYNC_SPLIT_ABOVE tokens",
        key=("compiled layers", name),
    )
