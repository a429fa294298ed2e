"""Lets one rank alone count the FLOPs of its turns with `FlopCounterMode`.

The counter puts hooks on the inputs and outputs of all modules, only to learn which one is running.
A hook on a sharded tensor would need the other ranks, so these go on this rank's shards.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

from torch import nn

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.tensor import Sharded, entries
from seqsync.torch._split import phases

# The names that each tracker had inside the wrappers of a running call. A tracker forgets them at
# the end of any backward pass, and turns may run one inside the call.
_outer_names: weakref.WeakKeyDictionary[Any, set[str]] = weakref.WeakKeyDictionary()


@functools.cache
def install() -> None:
    """Patches the counter's hooks for the rest of the process."""
    _patches.module_tracker.wrap(_before_module, _after_module)


def _before_module(hook: Callable[..., None], tracker: Any, *args: Any) -> None:
    tracker.parents.update(_outer_names.get(tracker, ()))
    earlier = set(tracker.parents)
    _on_shards(hook, tracker, *args)
    if not phases.is_busy() and not compat.in_backward():
        _outer_names.setdefault(tracker, set()).update(tracker.parents - earlier)


def _after_module(hook: Callable[..., None], tracker: Any, *args: Any) -> None:
    outer = _outer_names.get(tracker, set())
    tracker.parents.update(outer)
    _on_shards(hook, tracker, *args)
    outer.intersection_update(tracker.parents)


def _on_shards(
    hook: Callable[..., None], tracker: object, module: nn.Module, *values: object
) -> None:
    if running.turn is None:
        hook(tracker, module, *values)
        return
    leaves = map(compat.tree_leaves, values)
    with operand_log.recording(None), entered(None):
        shards = [compat.tree_map_only(Sharded, entries, each) for each in leaves]
        hook(tracker, module, *shards)
