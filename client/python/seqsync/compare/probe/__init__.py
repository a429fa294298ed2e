"""The part of `seqsync-compare` that runs inside the user's processes, in all runs alike.

Launchers load it too, so this file imports no other library. The run without the variable never
imports `seqsync.torch`.

    recorder.py    follows the steps of this rank, and stops it after the last one
    projection.py  reduces weights and gradients to a few numbers
    checksums.py   reduces a batch to one number
    facts.py       precision, versions, and what seqsync has split
    _fits.py       which calls fit whole; it forces their turns under `auto`
    _helpers.py    under `single`, the helpers' memory; it forces and counts the split calls
    _outputs.py    under `single`, compares the calls of a script that does not train
    _names.py      the name of each tensor of an optimizer
    _buffers.py    the buffers of the trained models
    _graphs.py     the types and weights in the autograd graphs
    _memory.py     the peak of memory, and when it is reached
    _dropout.py    turns dropout off, if the command asks for that
    _precision.py  computes in float32 or float64, if the command asks for that
    _rounding.py   adds errors of the size of rounding, if the command asks for that
    _nodes.py      divides the ranks between two daemons, if the command asks for that
    trackers.py    turns experiment trackers off
    _stores.py     keeps the run from changing the Hugging Face Hub and other remote stores
"""

from __future__ import annotations

import contextlib
import functools
import os
import random
import sys
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from seqsync._launching.helpers import is_helper
from seqsync._patching import after_import
from seqsync._process_tree import RANK_VARIABLES
from seqsync.compare._guard import limits
from seqsync.compare.probe import _stores, trackers
from seqsync.errors import Error
from seqsync.integrations.split import single

if TYPE_CHECKING:
    from seqsync.compare.records import Variant

GUARD_VARIABLE = "_SEQSYNC_COMPARE_GUARD"  # says that each process must have the guard's filter
TRACKERS_VARIABLE = "_SEQSYNC_COMPARE_TRACKERS"  # names the folder to which trackers may log
SINGLE_VARIABLE = "_SEQSYNC_COMPARE_SINGLE"  # has --split in a plain run, if that is `single`


@functools.cache  # In a virtual environment, Python may run a .pth file twice.
def install() -> None:
    if os.environ.get(GUARD_VARIABLE):
        limits.exit_unless_filtered()
    trackers.turn_off(Path(os.environ[TRACKERS_VARIABLE]))
    _stores.make_read_only()
    if value := os.environ.get(SINGLE_VARIABLE):
        _confine(value)
    if is_helper():  # It gets no seed, which could hide that an order lacks the random states.
        after_import("torch", _watch_helper)
        return
    seed = _seed()
    random.seed(seed)
    after_import("numpy.random", lambda module: module.seed(seed))
    after_import("torch", functools.partial(_watch, seed))


def _confine(value: str) -> None:
    try:
        single.confine(value)
    except Error as error:
        print(error, file=sys.stderr, flush=True)
        os._exit(1)  # Python would report an exception from a .pth file, and run the script.


def _seed() -> int:
    """The ranks of a script that sets no seed draw different numbers, and so they do here."""
    ranks = [os.environ.get(name, "") for name in ("LOCAL_RANK", *RANK_VARIABLES)]
    return next((int(rank) for rank in ranks if rank.isdecimal()), 0)


def _watch_helper(_torch: ModuleType) -> None:
    from seqsync.compare.probe import _helpers, _memory
    from seqsync.compare.records import ProbeRequest

    _helpers.record_memory(ProbeRequest.of_this_process().folder)
    _memory.leave_out_probe_of_links()


def _apply(variant: Variant) -> None:
    """Helpers need none of this, since the script's patches run before its orders."""
    from seqsync.compare.probe import _dropout, _precision

    if not variant.has_dropout:
        _dropout.turn_off()
    if variant.precision:
        _precision.raise_to(variant.precision)


def _watch(seed: int, torch: ModuleType) -> None:
    from seqsync.compare.probe import _nodes, _rounding
    from seqsync.compare.probe.recorder import StepRecorder
    from seqsync.compare.records import PROBE_MARK, ProbeRequest

    torch.default_generator.manual_seed(seed)
    torch.cuda.manual_seed_all(seed)  # which does not start CUDA
    request = ProbeRequest.of_this_process()
    StepRecorder(request).install()
    _apply(request.variant)
    if request.is_perturbed:
        _rounding.perturb_layers()
    if request.codec:
        _nodes.emulate_two()
    with contextlib.suppress(OSError):  # a process on another node lacks the folder
        open(os.path.join(request.folder, PROBE_MARK), "w").close()
