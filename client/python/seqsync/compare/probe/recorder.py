"""Follows the optimizer steps of this rank, and stops it after the last requested one.

It sees only what every training script does: it takes batches from a data loader, calls `backward`,
and steps an optimizer of PyTorch. Under FSDP2 and ZeRO, that optimizer has this rank's shards,
which are the same in all runs.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from seqsync import _patches
from seqsync.compare.probe import facts
from seqsync.compare.probe.checksums import checksum
from seqsync.compare.probe.projection import project
from seqsync.compare.records import ProbeRequest, Projection, RankRecord, StepOfRank

Function = Callable[..., Any]

_STOPPED_SECONDS = 3600  # for which a stopped rank waits for seqsync-compare to end it


class _BeforeUpdate(NamedTuple):
    learning_rates: list[float]
    trained: list[Tensor]
    weights: Tensor  # their projection
    gradient: Tensor | None  # None if a closure will compute it


class StepRecorder:
    def __init__(self, request: ProbeRequest) -> None:
        self._request = request
        self._record: RankRecord | None = None  # from the first step on
        self._autocast_types: set[torch.dtype] = set()
        self._batches = 0  # since the previous step
        self._checksum = 0
        self._is_in_outer_loader = False
        self._norms: list[float] = []  # before clipping, since the previous update
        self._has_new_gradients = True  # so the next update begins a step
        self._open_backward_passes = 0  # a reentrant checkpoint has one inside another
        self._open_updates = 0  # an optimizer may call another
        self._updates = 0  # so far, which seeds the projections
        self._before: _BeforeUpdate | None = None
        self._own_seconds = 0.0
        self._last_update_end = self._clock()

    def install(self) -> None:
        _patches.training_events(
            backward=self._backward,
            next_batch=self._next_batch,
            enter_autocast=self._enter_autocast,
            clip=self._clip,
            before_update=_uncompiled(self._before_update),
            after_update=_uncompiled(self._after_update),
        )
        _patches.after_import("accelerate.data_loader", self._watch_loaders_of_accelerate)
        _patches.after_import("deepspeed.runtime.engine", self._watch_deepspeed)

    def _clock(self) -> float:
        """Stands still while the probe works."""
        return time.perf_counter() - self._own_seconds

    @contextlib.contextmanager
    def _off_the_clock(self) -> Iterator[None]:
        started = time.perf_counter()
        yield
        self._own_seconds += time.perf_counter() - started

    # Batches

    def _next_batch(self, original: Function, iterator: object) -> object:
        if self._is_in_outer_loader:
            return original(iterator)
        return self._take_batch(lambda: original(iterator))

    def _take_batch(self, fetch: Callable[[], object]) -> object:
        """A thread that loads ahead is left out, since its batches belong to no certain step."""
        if threading.current_thread() is not threading.main_thread():
            return fetch()
        self._stop_after_last_step()
        batch = fetch()
        with self._off_the_clock():
            self._checksum = checksum(batch, self._checksum)
        self._batches += 1
        return batch

    def _watch_loaders_of_accelerate(self, module: ModuleType) -> None:
        """They read one batch ahead of the script."""
        for loader in module.DataLoaderShard, module.DataLoaderDispatcher:
            _patches.framework_methods(loader, {"__iter__": self._outer_batches})

    def _outer_batches(self, original: Function, loader: object) -> Iterator[object]:
        batches = original(loader)

        def fetch() -> object:
            with _patches.patched(self, "_is_in_outer_loader", True):
                return next(batches)

        while True:
            try:
                batch = fetch() if self._is_in_outer_loader else self._take_batch(fetch)
            except StopIteration:
                return
            yield batch

    # Both passes

    def _enter_autocast(self, original: Function, context: Any) -> object:
        result = original(context)
        if torch.is_autocast_enabled(context.device):
            self._autocast_types.add(torch.get_autocast_dtype(context.device))
        return result

    def _backward(self, original: Function, *args: Any, **kwargs: Any) -> object:
        if not self._open_backward_passes:
            self._stop_after_last_step()
            self._has_new_gradients = True
        self._open_backward_passes += 1
        try:
            return original(*args, **kwargs)
        finally:
            self._open_backward_passes -= 1

    # Clipping, which would hide a wrong scale of the gradient

    def _clip(self, original: Function, *args: Any, **kwargs: Any) -> object:
        norm = original(*args, **kwargs)
        self._norms += _uncompiled(_finite)(norm)
        return norm

    def _watch_deepspeed(self, module: ModuleType) -> None:
        _patches.framework_methods(module.DeepSpeedEngine, {"step": self._step_of_deepspeed})

    def _step_of_deepspeed(
        self, original: Function, engine: Any, *args: Any, **kwargs: Any
    ) -> object:
        updates = self._updates
        result = original(engine, *args, **kwargs)
        if self._record and self._updates > updates:
            self._record.steps[-1].norms += _finite(engine.get_global_grad_norm())
            self._record.write(self._request.folder)
        return result

    # Steps

    def _before_update(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._open_updates += 1
        if self._open_updates > 1:
            return
        if getattr(optimizer, "found_inf", False):  # GradScaler has a fused optimizer skip it
            self._before = None
            return
        has_closure = any(map(callable, [*args[1:], kwargs.get("closure")]))
        groups = optimizer.param_groups
        trained = _weights_of(optimizer)
        facts.wait_for_gpu()
        with self._off_the_clock():
            self._before = _BeforeUpdate(
                learning_rates=[float(x["lr"]) for x in groups if x.get("lr") is not None],
                trained=trained,
                weights=project(trained, self._updates),
                gradient=None if has_closure else self._gradient(optimizer, trained),
            )

    def _gradient(self, optimizer: Optimizer, trained: list[Tensor]) -> Tensor:
        """GradScaler leaves it to a fused optimizer to divide by the scale of the loss."""
        scale = getattr(optimizer, "grad_scale", None)
        gradient = project((weight.grad for weight in trained), self._updates)
        return gradient / float(scale) if isinstance(scale, Tensor) else gradient

    def _after_update(self, optimizer: Optimizer, _args: object, _kwargs: object) -> None:
        self._open_updates -= 1
        if self._open_updates or not (before := self._before):
            return
        facts.wait_for_gpu()
        now = self._clock()
        with self._off_the_clock():
            record = self._record = self._record or self._first_record()
            step = self._current_step(record)
            gradient = before.gradient
            if gradient is None:
                gradient = self._gradient(optimizer, before.trained)
            change = project(before.trained, self._updates) - before.weights
            step.updates += 1
            step.learning_rates = list(dict.fromkeys(step.learning_rates + before.learning_rates))
            step.norms += self._norms
            self._norms = []
            step.weights = _plus(step.weights, before.weights)
            step.gradient = _plus(step.gradient, gradient)
            step.change = _plus(step.change, change)
            step.seconds += now - self._last_update_end
            facts.update_peak(record)
            facts.update_split(record)
            record.write(self._request.folder)
        self._updates += 1
        self._last_update_end = now

    def _first_record(self) -> RankRecord:
        record = facts.new_record()
        record.precision = facts.lowest_precision(self._autocast_types)
        return record

    def _current_step(self, record: RankRecord) -> StepOfRank:
        if self._has_new_gradients or self._batches:
            self._stop_after_last_step()
            record.steps.append(StepOfRank(self._batches, self._checksum))
            self._has_new_gradients = False
            self._batches = 0
            self._checksum = 0
        return record.steps[-1]

    def _stop_after_last_step(self) -> None:
        """The rank waits instead of exiting, so that its launcher lets the others end the step."""
        record = self._record
        if record is None or record.pid != os.getpid():  # a data worker has a copy
            return
        if len(record.steps) >= self._request.steps:
            record.has_stopped = True
            record.write(self._request.folder)
            for _ in range(_STOPPED_SECONDS):
                if os.path.exists(f"/proc/{self._request.pid}"):
                    time.sleep(1)
            os._exit(1)


def _uncompiled(hook: Function) -> Function:
    """A script may compile its step. Dynamo is slow to import, so launchers go without it."""
    return lambda *args: torch.compiler.disable(hook)(*args)


def _finite(norm: Any) -> list[float]:
    """Leaves out the norm of a step that is skipped for an overflow."""
    if norm is None:
        return []
    value = float(norm.to_local() if hasattr(norm, "to_local") else norm)
    return [value] if math.isfinite(value) else []


def _weights_of(optimizer: Optimizer) -> list[Tensor]:
    """Many scripts give their optimizer the frozen weights too."""
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    return [weight for weight in weights if weight.requires_grad or weight.grad is not None]


def _plus(total: Projection, term: Tensor) -> Projection:
    return [a + b for a, b in itertools.zip_longest(total, term.tolist(), fillvalue=0.0)]
