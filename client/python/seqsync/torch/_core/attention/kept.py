"""The results of attention that a checkpoint keeps, so that its recomputation runs no kernel.

    kept = KeptAttention()          # one for each checkpoint
    with kept.first_run():
        layer(x)                    # each attention call gets a `KeptCall`, and fills it
    with kept.recomputation():
        layer(x)                    # the calls get the same slots, in the same order

An attention call does this in both runs:

    slot = next_slot()
    out, lse = slot.compute(key, kernel)

Nested checkpoints share a slot. When the outermost one ends, the results are saved as autograd
saves tensors, so that hooks around the checkpoint, such as `save_on_cpu`, move them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError, warn
from seqsync.torch._internals import compat

Values = TypeVar("Values", bound=tuple[Any, ...])


def warn_of_recomputation(reason: str) -> None:
    """Says once that attention which should be kept runs twice."""
    text = f"a checkpoint cannot keep the result of attention, and computes it again: {reason}"
    warn(text, key=text)


class _Save(torch.autograd.Function):
    """Passes tensors through the hooks on saved tensors. No backward pass reaches it."""

    @staticmethod
    def forward(ctx: Any, anchor: Tensor, tensors: list[Tensor]) -> Tensor:
        ctx.save_for_backward(*tensors)
        return anchor.new_empty(0)


class _Result:
    """The values that a kernel has returned. It has copies, since the model may overwrite them."""

    def __init__(self, values: Sequence[Any]) -> None:
        self._values = list(values)
        self._strides: dict[int, tuple[int, ...]] = {}  # of each tensor, by its position
        self._tensors: list[Tensor] = []
        self._saver: Any = None  # the result of `_Save`, whose node then has the tensors
        for position, x in enumerate(values):
            if isinstance(x, Tensor):
                copy = x.detach().clone()
                self._values[position] = None
                self._strides[position] = copy.stride()
                self._tensors.append(copy)

    @compat.unrecorded
    def save(self) -> None:
        """Hands the tensors to the hooks that are active now."""
        with torch.enable_grad():
            anchor = torch.empty(0, device="cpu", requires_grad=True)
            self._saver = compat.raw_apply(_Save)(anchor, self._tensors)
        self._tensors = []

    def values(self) -> list[Any]:
        tensors = self._saver.grad_fn.saved_tensors if self._saver is not None else self._tensors
        if not compat.surely_retains_graph():
            # An inner checkpoint may follow, and some offloaders give a tensor back only once.
            self._tensors = tensors
            self._saver = None
        values = list(self._values)
        for (position, strides), x in zip(self._strides.items(), tensors, strict=True):
            values[position] = x.new_empty_strided(x.shape, strides).copy_(x)
        return values


class KeptCall:
    """The results of one attention call, which may run several kernels."""

    def __init__(self, is_extra: bool) -> None:
        self._is_extra = is_extra  # one process would not keep them
        self.results: dict[Hashable, _Result] = {}
        self.is_first_run = True

    def compute(self, key: Hashable, kernel: Callable[[], Sequence[Any]]) -> Sequence[Any]:
        """Returns the result of `kernel`, or that of the first run if it had the same `key`."""
        if self.is_first_run:
            values = kernel()
            self.results[key] = _Result(values)
            if self._is_extra:
                _running.extra_bytes += sum(x.nbytes for x in values if isinstance(x, Tensor))
            return values
        if key in self.results:
            return self.results[key].values()
        warn_of_recomputation("the backward pass gives it other shapes, kernels or random numbers")
        return kernel()


def compute(slot: KeptCall | None, key: Hashable, kernel: Callable[[], Values]) -> Values:
    """Like `KeptCall.compute`, for a call that may not be kept. It belongs in `unrecorded` code."""
    return cast(Values, tuple(slot.compute(key, kernel))) if slot else kernel()


@dataclasses.dataclass
class _Recomputation:
    slots: list[KeptCall | None]  # of the first run; None for a call that was not kept
    calls: int = 0

    def take(self) -> KeptCall | None:
        position = self.calls
        self.calls += 1
        if position >= len(self.slots):
            return None
        slot = self.slots[position]
        self.slots[position] = None  # frees the results as early as possible
        return slot


class _Running(threading.local):
    """The checkpoints around the running code, up to the innermost that is recomputing."""

    recomputation: _Recomputation | None = None
    first_runs: tuple[KeptAttention, ...] = ()
    extra_bytes = 0


_running = _Running()


class KeptAttention:
    """The slots of one checkpoint. Create it where the script calls the checkpoint."""

    def __init__(self) -> None:
        self.slots: list[KeptCall | None] = []
        self._has_backward = torch.is_grad_enabled()
        self._is_complete = False  # the function may start a backward pass during its first run

    @contextlib.contextmanager
    def first_run(self) -> Iterator[None]:
        if not self._has_backward:
            yield
            return
        is_outermost = not (_running.first_runs or _running.recomputation)
        _running.first_runs += (self,)
        try:
            yield
        finally:
            _running.first_runs = tuple(x for x in _running.first_runs if x is not self)
        self._is_complete = True
        if is_outermost:
            for slot in filter(None, self.slots):
                for result in slot.results.values():
                    result.save()

    @contextlib.contextmanager
    def recomputation(self) -> Iterator[None]:
        recomputation = _Recomputation(list(self.slots))
        checks_calls = self._is_complete and any(self.slots)
        if self._is_complete and not compat.surely_retains_graph():
            self.slots = []  # a reentrant checkpoint lives as long as the loss does
        outer = _running.recomputation, _running.first_runs
        _running.recomputation = recomputation
        _running.first_runs = ()
        try:
            yield
        finally:
            _running.recomputation, _running.first_runs = outer
        if checks_calls and recomputation.calls != len(recomputation.slots):
            raise UnsupportedError(
                f"a checkpointed function made {len(recomputation.slots)} calls of attention in "
                f"the forward pass and {recomputation.calls} in the backward pass, so their "
                "results cannot be kept; make it repeat its calls, or remove keep_attention=True"
            )


def in_checkpoint() -> bool:
    """Returns whether the running code is in a run of a checkpoint that seqsync follows."""
    return bool(_running.first_runs or _running.recomputation)


def extra_bytes() -> int:
    """Returns how many bytes `keep_attention=True` has kept in this thread so far."""
    return _running.extra_bytes


def next_slot(policy: Callable[[], bool] | None = None) -> KeptCall | None:
    """Returns the slot of an attention call, or None if no checkpoint keeps its result.

    A `policy` decides that in the first run. Without one, every result should be kept.
    """
    slot = _running.recomputation.take() if _running.recomputation else None
    if slot:
        slot.is_first_run = False
    elif _running.first_runs and (policy is None or policy()):
        slot = KeptCall(is_extra=policy is None)
    elif policy is None and compat.in_backward():
        warn_of_recomputation(
            "an earlier backward pass has freed the result, or seqsync does not follow this kind "
            "of checkpoint, as it does torch.utils.checkpoint.checkpoint"
        )
    for checkpoint in _running.first_runs:
        checkpoint.slots.append(slot)
    return slot
