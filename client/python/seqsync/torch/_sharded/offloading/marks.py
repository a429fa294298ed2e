"""Passes a script's mark on a sharded tensor to the shard that a checkpoint saves in its place.

manager.mark(hidden)       # by its `id`, or by an attribute such as `hidden.offload = True`
checkpoint(layer, hidden)  # the manager's hook gets `hidden.local`, and must recognize it
"""

from __future__ import annotations

import sys

from torch import Tensor

from seqsync.torch._sharded.tensor import Sharded

# Their `CheckpointHiddenStatesOffload` keeps the ids of the layers' inputs.
_MANAGERS = (
    "deepspeed.runtime.activation_checkpointing.offload_activations",
    "axolotl.monkeypatch.checkpoint_activation_offload",
)
_OWN_ATTRIBUTES = {*Sharded.__annotations__, *dir(Sharded)}


def pass_on(x: Sharded, saved: Tensor) -> None:
    """Gives `saved` the attributes that the script has set on `x`, and its mark in a manager."""
    for name in vars(x).keys() - _OWN_ATTRIBUTES:
        if not name.startswith("_"):
            setattr(saved, name, getattr(x, name))
    for name in _MANAGERS:
        find_manager = getattr(sys.modules.get(name), "_current_manager", None)
        manager = find_manager() if find_manager else None
        if manager is not None and manager._consume_mark(x):
            manager.mark(saved)
