"""Holds seqsync's count of a turn's activations against the peak of PyTorch's allocator.

The count misses what no split operator creates, such as a dense mask that each layer builds. The
peak belongs to the script and is never reset, so only a turn that raises it can be checked. Those
are the turns that limit the job.
"""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Iterator

import torch
from torch import nn

from seqsync._messages import format_size
from seqsync._patching import patched
from seqsync.torch._core.gpu.allocator import allocator_bytes
from seqsync.torch._internals import tree
from seqsync.torch._models.explain.record import RecordedCall, StepRecord
from seqsync.torch._sharded.reporting.footprint import MOVE_THE_LOSS, Cause, Uncounted
from seqsync.torch._split import phases
from seqsync.torch._split.model import watched
from seqsync.torch._split.outputs.delivery import Deliveries
from seqsync.torch._split.prediction.demand import WeightBytes
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.prediction.tokens import Sizes

_LEAST_BYTES = 128 << 20  # The workspaces of cuBLAS and of other kernels stay below it.
_NAMED_SHARE = 1 / 32  # of the uncounted bytes. A mask of flags is built from far wider numbers.
_PROFILER = "torch.cuda.memory._record_memory_history() shows their lines"
_IN_BACKWARD = Cause("temporary tensors of the model's backward pass", _PROFILER)
_IN_SCRIPT = Cause(
    "code between the model's call and its backward pass, such as a use of whole outputs",
    MOVE_THE_LOSS,
)

# It has at most one entry, since the memory of a later pass would count for an earlier one.
_open: weakref.WeakSet[PeakCheck] = weakref.WeakSet()


def close() -> None:
    """Precedes each forward pass."""
    _open.clear()


def in_backward(
    check: PeakCheck | None, own: Deliveries | None
) -> contextlib.AbstractContextManager[None]:
    """Surrounds a backward pass, which ends its turn's `check`. The owner passes its outputs."""
    check = check if check in _open else None
    close()
    return check.in_backward(own) if check else contextlib.nullcontext()


class PeakCheck:
    """Follows the allocator from the start of a turn to the end of its backward pass."""

    def __init__(
        self, record: StepRecord, device: torch.device, limits: Limits, sizes: Sizes
    ) -> None:
        self._record = record
        self._device = device
        self._limits = limits
        self._sizes = sizes
        self._before: float = allocator_bytes(device, "allocated")
        self._peak = allocator_bytes(device, "allocated", "peak")
        self._gradients: float = sum(watched.missing_gradients(device).values())
        self._copies = 0
        self._uncounted: Uncounted | None = None

    def after_forward(self, call: RecordedCall) -> None:
        footprint = call.footprint
        module = call.context.module
        if footprint is None or footprint.is_partial or _is_tuned_by_cudnn(module):
            return
        if not _do_other_calls_await():
            _open.add(self)
        self._of_call = self._counted = footprint
        kept = allocator_bytes(self._device, "allocated") - self._before
        weights = WeightBytes.at_most(module, kept - (footprint.saved + footprint.other).kept)
        self._gradients += max(weights.in_layer, weights.at_end)
        self._margin = self._limits.margin_of_count(footprint, self._sizes, call.group.size)
        if weights.gathered:  # The outermost weights also pass through a buffer of their size.
            self._margin += weights.gathered + weights.lasting
        self._before += weights.lasting
        self._compare(None)

    @contextlib.contextmanager
    def in_backward(self, own: Deliveries | None) -> Iterator[None]:
        if own and self._record.of_own_turns:
            self._counted = self._record.of_own_turns
            self._copies = own.fetched_bytes
        self._compare(_IN_SCRIPT)
        with patched(self._record, "awaits_check", True):
            yield
        self._before += self._gradients
        self._compare(_IN_BACKWARD)
        self._record.conclude(was_measured=True)

    def _compare(self, cause: Cause | None) -> None:
        """Blames `cause`, or the forward pass, if the peak has risen far above the count."""
        earlier = self._peak
        self._peak = allocator_bytes(self._device, "allocated", "peak")
        if self._peak == earlier:
            return
        counted = self._counted.peak().kept + self._counted.kept_attention
        excess = self._peak - self._before - counted
        if excess - self._margin < max(_LEAST_BYTES, counted / 2):
            return
        # A checkpoint repeats the forward pass, and reaches a slightly higher peak.
        known = self._uncounted
        if known and known.nbytes > excess / 2:
            cause = known.cause
            excess = max(excess, known.nbytes)
        lasting = min(self._of_call.largest_whole.nbytes, excess)
        copies = self._copies if cause is _IN_SCRIPT else 0
        self._uncounted = Uncounted(excess, lasting, copies, cause or self._cause_in_model(excess))
        self._record.checked = dataclasses.replace(self._counted, uncounted=self._uncounted)

    def _cause_in_model(self, excess: float) -> Cause:
        name = f"temporary tensors in or just before {self._of_call.place_of_peak}"
        nbytes, shape = self._of_call.largest_whole
        if nbytes < _NAMED_SHARE * excess:
            return Cause(name, _PROFILER)
        return Cause(
            f"{name}, beside a whole tensor of shape {shape} and {format_size(nbytes)}",
            "each rank builds such a tensor in full, so replace a dense mask by is_causal, "
            "FlexAttention or FlashAttention's window",
        )


def _do_other_calls_await() -> bool:
    """Their losses and gradients would count for this turn, so only its forward pass is checked."""
    are_whole = any(model.short_calls.awaiting for model in watched.models())
    return are_whole or bool(phases.of_process(*phases.AWAITING_BACKWARD))


def _is_tuned_by_cudnn(module: nn.Module) -> bool:
    """cuDNN then tries workspaces of any size that is free, which says nothing about the job."""
    convolutions = tree.modules_of_class(module, (nn.Conv1d, nn.Conv2d, nn.Conv3d))
    return torch.backends.cudnn.benchmark and any(convolutions)
