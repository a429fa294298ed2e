"""What seqsync.pth runs when Python starts with SEQSYNC_CP_SIZE set.

Launchers and helper processes run it too, so it imports no other library. The value is checked
only when a Trainer needs it. If this module raises, seqsync.pth ends the process, since Python
would print the exception and go on unsplit.
"""

from __future__ import annotations

import atexit
import functools
import os
import sys
from typing import Any

from seqsync import _patches
from seqsync._process_tree import Flag, ProcessTree
from seqsync.errors import warn

VARIABLE = "SEQSYNC_CP_SIZE"
_RANK_VARIABLES = (
    "SEQSYNC_RANK",
    "RANK",
    "OMPI_COMM_WORLD_RANK",
    "PMI_RANK",
    "PMIX_RANK",
    "SLURM_PROCID",
)


@functools.cache  # In a virtual environment, Python may run a .pth file twice.
def install() -> None:
    value = os.environ[VARIABLE]
    tree = ProcessTree()

    def before_use(trainer: Any) -> None:
        from seqsync import _same_variable
        from seqsync.integrations import variable

        tree.set(Flag.USED)
        variable.attach(trainer, value, lambda: _same_variable.check(VARIABLE, value))

    def export(runner: Any) -> None:
        tree.set(Flag.USED)  # The ranks are not below this process, and speak for themselves.
        runner.add_export(VARIABLE, value)

    _patches.after_import(
        "transformers.trainer", lambda module: _patches.trainer_methods(module, before_use)
    )
    _patches.after_import(
        "deepspeed.launcher.multinode_runner",
        lambda module: _patches.deepspeed_runners(module, export),
    )
    # seqsync-run ends without exit handlers, so its rank 0 must warn in its place.
    _patches.after_import("seqsync.run", lambda module: tree.exclude_children())
    atexit.register(_warn_if_unused, tree, value)


def _warn_if_unused(tree: ProcessTree, value: str) -> None:
    """Every process records what it saw. Only the outermost one on the node of rank 0 warns."""
    if hasattr(sys, "last_value"):  # an uncaught exception
        tree.set(Flag.FAILED)
    if "torch" in sys.modules:  # Programs such as pip stay quiet in a shell that exports the value.
        tree.set(Flag.TORCH)
    ranks = [os.environ[name] for name in _RANK_VARIABLES if name in os.environ]
    if ranks:
        tree.set(Flag.RANK_0 if ranks[0] == "0" else Flag.OTHER_RANK)

    flags = tree.flags()
    if not tree.is_root or Flag.USED in flags or Flag.FAILED in flags:
        return
    if Flag.TORCH in flags and (Flag.RANK_0 in flags or Flag.OTHER_RANK not in flags):
        warn(
            f"{VARIABLE}={value} had no effect: no Trainer of transformers or TRL ran in this "
            "process or its children; other training loops need seqsync.torch.parallelize(model)"
        )
