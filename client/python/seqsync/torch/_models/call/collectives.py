"""Notices each collective before it can block, and tells whether the script has called it.

Every collective passes PyTorch's dispatcher, also from C++ and under any name.
"""

from __future__ import annotations

import functools
import sys
import traceback
from collections.abc import Callable
from types import FrameType

import torch

from seqsync import _packages, _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import SplitCall, running

# A collective from these modules moves weights, gradients or shards, and not the script's values.
OF_FRAMEWORKS = (
    *("seqsync.torch._transport", "deepspeed.", "colossalai.", "torch.nn.parallel."),
    *("torch.distributed.fsdp", "torch.distributed._composable"),
    *("torch.distributed.tensor", "torch.distributed._tensor"),
)

Notice = Callable[[tuple[object, ...]], None]

_notices: list[Notice] = []


def watch(notice: Notice) -> None:
    """Calls `notice` with the arguments of each collective before it begins, from now on."""
    _install()
    if notice not in _notices:
        _notices.append(notice)


@functools.cache
def _install() -> object:
    """Returns the patch, which lasts since it is cached."""
    return _patches.collective_operators(compat.collective_operators(), _notify)


def refuse_sums() -> None:
    """Has a split call outside a turn refuse the collectives that would count its batch again."""
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        _install()


def _notify(name: str, arguments: tuple[object, ...]) -> None:
    call = running.call
    if call and not call.options.may_sum_over_ranks and _counts_each_rank(name, arguments):
        _refuse_in(call, arguments)
    for notice in _notices:
        notice(arguments)


def _counts_each_rank(name: str, arguments: tuple[object, ...]) -> bool:
    """Returns False for a mean, a maximum and a minimum."""
    return "gather" in name or ("reduce" in name and compat.is_sum(arguments))


def _refuse_in(call: SplitCall, arguments: tuple[object, ...]) -> None:
    """Raises if the script's collective has several ranks that compute this call together.

    After `local_part`, the script may well be adding up its shards.
    """
    line = line_of_script()
    if line is None or call.has_read_shards or _is_in_sync_batch_norm():
        return
    first = call.group.transport.first_rank
    members = compat.ranks_of_collective(arguments)
    if sum(first <= rank < first + call.group.size for rank in members) > 1:
        raise UnsupportedError(
            f"the sum or gather at {_packages.with_script_line(line)} would count the batch once "
            "for each rank that computes it; switch off the model's own synchronization, use "
            "ReduceOp.AVG for a mean and ReduceOp.MAX for a flag, or pass a process group with "
            "one rank of each batch"
        )


def _is_in_sync_batch_norm() -> bool:
    """It gathers means together with their counts, so a repeated batch has the same mean."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
    return any(x.f_globals.get("__name__") == "torch.nn.modules._functions" for x in frames)


def line_of_script() -> str | None:
    """Returns the line that has called the running collective, unless a framework or experts do."""
    frame: FrameType | None = None if running.in_marked_module else sys._getframe()
    while frame:
        module_name = str(frame.f_globals.get("__name__"))
        if module_name.startswith(OF_FRAMEWORKS):
            return None
        if _packages.package_of(module_name) not in _packages.COLLECTIVE_CALLERS:
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back
    return None
