"""Keeps what a model's turns have shown about the calls that need none."""

from __future__ import annotations

import math
from collections.abc import Sequence
from weakref import WeakKeyDictionary

import torch
from torch import nn

from seqsync.torch._core.gpu.allocator import allocator_bytes
from seqsync.torch._sharded.reporting.footprint import Footprint
from seqsync.torch._split.decision.reasons import Reason
from seqsync.torch._split.model.wrapped import WrappedModel
from seqsync.torch._split.prediction.ahead import Ahead
from seqsync.torch._split.prediction.awaiting import AwaitingCalls
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.prediction.measured import Measured
from seqsync.torch._split.prediction.planner import Planner
from seqsync.torch._split.prediction.tokens import Sizes


class ShortCalls:
    """Holds the limits of each called module, and the planner that applies them."""

    def __init__(self, model: WrappedModel) -> None:
        self._model = model
        self.input_sizes: Sizes = {}  # of the latest call that has got a plan
        # The most calls that each model has had in a backward pass through this one
        self.calls_in_backward: WeakKeyDictionary[WrappedModel, int] = WeakKeyDictionary()
        self.usual_need = 0.0  # in bytes, or 0 before a prediction
        self._predictions = 0
        # For this rank's latest turn that trains: the measured ones of its kind, and its tokens
        self.own_turn: tuple[Sequence[Measured], float] = (), math.inf
        self.reasons: set[Reason] = set()  # for the routes of its predicted training calls
        self.has_needed_turn = False  # for memory or balance, and not only to be measured
        self.training_peak = 0  # of the allocator of its GPU, in bytes
        self.step_bytes = 0  # the most that a step in turns has freed again after its peak
        self.awaiting = AwaitingCalls()  # that have run whole
        self.ahead = Ahead()
        self._limits: dict[tuple[nn.Module, bool], Limits] = {}  # with and without gradients
        self._planners: dict[bool, Planner] = {}  # by `is_in_step`

    def limits(self, module: nn.Module, has_gradients: bool) -> Limits:
        """Returns what earlier turns of `module` have shown about the calls that fit whole."""
        key = module, has_gradients
        if key not in self._limits:
            self._limits[key] = Limits(module)
        return self._limits[key]

    def training_limits(self, without: nn.Module | None = None) -> list[Limits]:
        """Returns the limits of the calls with gradients, for all modules other than one."""
        found = self._limits.items()
        return [x for (module, trains), x in found if trains and module is not without]

    def add_loss(self, footprint: Footprint, nbytes: float) -> None:
        """Notes what the script's loss has saved after this rank's turn with that `footprint`."""
        of_kind, tokens = self.own_turn
        # Only its owner sees the loss of a turn, but any rank's turn may give the lowest bound.
        for demand in (x.demand for x in of_kind):
            # The script saves the logits of a short turn, which a longer one defers.
            if demand is None or bool(demand.footprint.losses) != bool(footprint.losses):
                continue
            if demand.script and demand.tokens != tokens:  # Its own loss may have been smaller.
                demand.script = max(demand.script, nbytes * min(demand.tokens / tokens, 1))
            else:
                demand.script = nbytes * demand.tokens / tokens
                demand.has_whole_logits |= any(x.computed for x in footprint.losses)

    def note_need(self, nbytes: float) -> None:
        """Adds a training call's predicted memory to `usual_need`, which is their mean."""
        self._predictions += 1
        self.usual_need += (nbytes - self.usual_need) / self._predictions

    def need_over(self, other: ShortCalls) -> float:
        """Returns the memory that a call of this model may need, over that of the `other`.

        A model that has had only short samples may get a long one, so its size counts too.
        """
        own, others = (
            max((limits.activations(1) for limits in x.training_limits()), default=0)
            for x in (self, other)
        )
        if not (self.usual_need and other.usual_need and others):
            return 1
        return max(self.usual_need / other.usual_need, own / others)

    def note_kept_caches(self) -> None:
        """Precedes a backward pass, whose peak a KV cache raises if the script still has it."""
        for limits in self._limits.values():
            limits.keeps_cache |= bool(limits.caches)

    def note_peak(self, device: torch.device) -> None:
        """Follows a backward pass in turns, since the script may reset the allocator's peak."""
        if device.type == "cuda":
            peak = allocator_bytes(device, "allocated", "peak")
            self.training_peak = max(self.training_peak, peak)
            self.step_bytes = max(self.step_bytes, peak - allocator_bytes(device, "allocated"))

    def planner(self) -> Planner:
        """Returns the planner for the ranks that meet. It is collective the first time."""
        if self._model.is_in_step not in self._planners:
            self._planners[self._model.is_in_step] = Planner(
                self._model.runtime, self._model.is_in_step
            )
        return self._planners[self._model.is_in_step]
