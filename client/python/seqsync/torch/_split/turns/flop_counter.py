"""Lets one rank alone count the FLOPs of its turns with `FlopCounterMode`.

The counter puts hooks on the inputs and outputs of all modules, only to learn which one is running.
A hook on a sharded tensor would need the other ranks, so these go on this rank's shards.
"""

from __future__ import annotations

import functools
from collections.abc import Callable

from torch import nn

from seqsync import _patches
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.tensor import Sharded, entries


@functools.cache
def install() -> None:
    """Patches the counter's hooks for the rest of the process."""
    _patches.module_tracker(_on_shards)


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
