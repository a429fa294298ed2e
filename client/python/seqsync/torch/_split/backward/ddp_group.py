"""Gives DDP's reducer a process group that passes its buckets on to the daemon.

Only the reducer has that group, and `ddp.process_group` stays the script's. A communication hook
would do as well, but DDP takes only one, which belongs to the script.

The group is set where DDP is built, and is used once a model has begun to take turns. Both are
collective. So the ranks agree on who sums, however each has run its call, and also under `Join`.
"""

# The methods of the base class have overloads that the reducer does not call.
# mypy: disable-error-code="override"

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from seqsync import _option_variables, _patches, _run_job
from seqsync.torch._internals import compat
from seqsync.torch._split.backward import sum_queue
from seqsync.torch._transport import daemon_sum

SCRIPTS_GROUP = "the script's process group"
DAEMON = "the daemon"


class _RunState(Protocol):
    """Is the part of `VariableState` in model/wrapped.py that the sums need."""

    has_started: bool

    def report(self, text: str) -> None: ...


class _ReducerGroup(dist.ProcessGroup):
    """Has the collectives of DDP's reducer, and leaves all but dense sums to DDP's group."""

    def __init__(self, ddp: Any, run: _RunState, codec: str) -> None:
        self.original = ddp.process_group
        super().__init__(self.original.rank(), self.original.size())
        self._codec = codec
        self.why_exact = _why_exact(ddp, codec)
        self._ddp = weakref.ref(ddp)
        self._run = run
        self._queue = sum_queue.of_group(self.original, run.report)

    @compat.uncompiled
    def allreduce(self, tensors: list[Tensor], opts: Any) -> Any:
        (bucket,) = tensors
        # The first sum waits for the end of its pass, and a static graph for the sum before that.
        is_static = getattr(self._ddp(), "static_graph", False)
        is_sum = opts.reduceOp == dist.ReduceOp.SUM
        if self._run.has_started and is_sum and daemon_sum.can_take(bucket) and not is_static:
            codec = self._codec_for(bucket)
            return compat.work_of(self._queue.submit(bucket, self.original, codec))
        if bucket.is_sparse and _option_variables.asks_for_daemon_sums():
            self._run.report(
                f"ignores {_option_variables.DAEMON_SUMS} for sparse gradients, which "
                f"{SCRIPTS_GROUP} sums"
            )
        return self.original.allreduce(tensors, opts)

    def _codec_for(self, bucket: Tensor) -> str:
        if self._codec == "bf16" and bucket.itemsize == 2:
            self._run.report(
                f"ignores {_option_variables.DAEMON_SUMS}=bf16 for the gradients that have only 16 "
                "bits, and sums those exactly"
            )
            return ""
        return "" if self.why_exact or bucket.dtype == torch.float64 else self._codec

    @compat.uncompiled
    def broadcast(self, tensors: list[Tensor], opts: Any) -> Any:
        return self.original.broadcast(tensors, opts)

    @compat.uncompiled
    def getBackendName(self) -> str:
        return str(self.original.name())


# By DDP. A reducer would keep only the C++ part of its group alive.
_groups: weakref.WeakKeyDictionary[Any, _ReducerGroup] = weakref.WeakKeyDictionary()


def attach(ddp: Any, run: _RunState) -> None:
    """Has the daemon sum the gradients of a new `ddp`, by default only in place of Gloo."""
    setting = _option_variables.daemon_sums()
    if setting == "0" or compat.experimental_option_of_ddp(ddp):
        return
    is_wanted = _uses_gloo(ddp) or (setting and ddp.device_type == "cuda")
    if is_wanted and ddp.process_group is dist.group.WORLD and dist.get_world_size() > 1:
        _install()
        _groups[ddp] = _ReducerGroup(ddp, run, _option_variables.codec())
        renew(ddp)


def renew(ddp: Any) -> None:
    """Gives a new reducer of `ddp` the group of its previous one."""
    if _is_attached(ddp):
        compat.set_group_of_reducer(ddp.reducer, _groups[ddp])


def who_sums(ddp: Any) -> str:
    """Names that which sums the gradients of `ddp`, for the log."""
    if compat.experimental_option_of_ddp(ddp):
        return SCRIPTS_GROUP
    if compat.has_communication_hook(ddp):
        return "the script's communication hook"
    if _is_attached(ddp) and not ddp.static_graph:
        return DAEMON
    return "Gloo" if _uses_gloo(ddp) else SCRIPTS_GROUP


def codec_obstacles() -> set[str]:
    """Returns for each model whose gradients the daemon sums why it cannot encode them, or ""."""
    groups = [group for ddp, group in list(_groups.items()) if who_sums(ddp) == DAEMON]
    return {_run_job.why_no_codec() or group.why_exact for group in groups}


def _why_exact(ddp: Any, codec: str) -> str:
    if any(p.requires_grad and p.dtype == torch.float64 for p in ddp.parameters()):
        return "the model has weights in float64"
    if codec == "int8" and getattr(ddp, "lazy_bucket_allocation", False):
        return "error feedback needs lasting buckets, and DDP has lazy_bucket_allocation"
    return ""


def _is_attached(ddp: Any) -> bool:
    return ddp in _groups and _groups[ddp].original is ddp.process_group


def _uses_gloo(ddp: Any) -> bool:
    return ddp.device_type == "cpu" and compat.has_gloo_for_cpu(ddp.process_group)


@functools.cache
def _install() -> None:
    _patches.ddp_builtin_hooks.wrap(_detach)


def _detach(register: Callable[..., None], reducer: object, *args: Any, **kwargs: Any) -> None:
    for ddp in list(_groups):
        if ddp.reducer is reducer:
            compat.set_group_of_reducer(reducer, ddp.process_group)
            del _groups[ddp]
    register(reducer, *args, **kwargs)
