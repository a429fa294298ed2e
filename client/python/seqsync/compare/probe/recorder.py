"""Follows the optimizer steps of this rank, and stops it after the last requested one.

It sees only what every training script does: it takes batches from a data loader, calls `backward`,
and steps an optimizer of PyTorch. Under FSDP and ZeRO, that optimizer has this rank's shards,
which are the same in all runs.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from seqsync import _patches
from seqsync._patching import after_import, patched
from seqsync.compare.probe import _memory, facts
from seqsync.compare.probe._buffers import BufferWatch
from seqsync.compare.probe._fits import FitWatch
from seqsync.compare.probe._graphs import Graphs
from seqsync.compare.probe._helpers import CallWatch
from seqsync.compare.probe._names import TensorNames
from seqsync.compare.probe._outputs import OutputWatch
from seqsync.compare.probe.checksums import checksum
from seqsync.compare.probe.projection import project, project_each
from seqsync.compare.records import (
    PeakPhase,
    ProbeRequest,
    Projection,
    RankRecord,
    StepOfRank,
    TensorsOfUpdate,
    Update,
)

Function = Callable[..., Any]

_STOPPED_SECONDS = 3600  # for which a stopped rank waits for seqsync-compare to end it


class _BeforeUpdate(NamedTuple):
    learning_rates: list[float]
    trained: list[Tensor]
    weights: Tensor  # their projection
    gradient: TensorsOfUpdate | None  # None if a closure will compute it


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
        self._names = TensorNames()
        self._buffers = BufferWatch()
        self._fits = FitWatch()
        self._calls = CallWatch(compares_calls=request.follows)
        self._outputs = OutputWatch(request, self._calls)
        # The graph of a split call shows only this rank's turn, so the plain run alone reads them.
        self._graphs = None if os.environ.get("SEQSYNC_SPLIT") else Graphs()
        self._has_begun_training = False
        self._steps_without_optimizer = 0
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()  # that no hook has seen
        self._own_seconds = 0.0
        self._last_update_end = self._clock()

    def install(self) -> None:
        _patches.training_events.wrap(
            self._backward, self._next_batch, self._enter_autocast, self._add_param_group
        )
        _patches.updates(
            self._clip, _uncompiled(self._before_update), _uncompiled(self._after_update)
        )
        if self._graphs:
            _patches.reductions(self._reduce)
        _memory.leave_out_probe_of_links()
        after_import("seqsync.torch._split.calls.fitting_facts", self._fits.install)
        after_import("seqsync.torch._single.calls", self._calls.install)
        self._outputs.install()
        _patches.accelerate_optimizer.wrap(self._new_optimizer_of_accelerate)
        _patches.accelerate_loaders.wrap(self._outer_batches)
        _patches.sharded_norms.wrap(self._clip_of_fsdp1, self._step_of_deepspeed)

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
        if not self._has_begun_training and not self._batches:
            _memory.end_of(PeakPhase.START)
        self._between_steps()
        batch = fetch()
        with self._off_the_clock():
            self._checksum = checksum(batch, self._checksum)
        self._batches += 1
        return batch

    def _outer_batches(self, original: Function, loader: object) -> Iterator[object]:
        batches = original(loader)

        def fetch() -> object:
            with patched(self, "_is_in_outer_loader", True):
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
            self._outputs.autocast_types.add(torch.get_autocast_dtype(context.device))
        return result

    def _backward(self, original: Function, *args: Any, **kwargs: Any) -> object:
        if not self._open_backward_passes:
            self._between_steps()
            self._has_new_gradients = True
            self._has_begun_training = True
            self._outputs.stop()
        _uncompiled(self._before_backward)(args[0] if args else kwargs.get("tensors"))
        self._open_backward_passes += 1
        try:
            return original(*args, **kwargs)
        finally:
            self._open_backward_passes -= 1
            with self._off_the_clock():
                _uncompiled(_memory.end_of)(PeakPhase.BACKWARD)

    def _before_backward(self, roots: object) -> None:
        if not self._open_backward_passes:
            facts.wait_for_gpu()  # or the GPU would work while the clock stands still
        with self._off_the_clock():
            if not self._open_backward_passes:
                _memory.end_of(PeakPhase.FORWARD)
            if self._graphs:
                self._graphs.read(roots, watches_weights=not self._updates)

    def _reduce(self, original: Function, group: object, *args: Any, **kwargs: Any) -> object:
        """Notes the types in which gradients are summed, as by a hook of DDP that compresses."""
        if self._graphs and self._has_begun_training and self._has_new_gradients and args:
            tensors = args[0] if isinstance(args[0], list) else [args[0]]
            self._graphs.types.update(x.dtype for x in tensors)
        return original(group, *args, **kwargs)

    # Clipping, which would hide a wrong scale of the gradient

    def _clip(self, original: Function, *args: Any, **kwargs: Any) -> object:
        norm = original(*args, **kwargs)
        self._norms += _uncompiled(_finite)(norm)
        return norm

    def _clip_of_fsdp1(self, original: Function, *args: Any, **kwargs: Any) -> object:
        with patched(self, "_norms", []):  # with NO_SHARD, it calls PyTorch's function
            norm = original(*args, **kwargs)
        self._norms += _uncompiled(_finite)(norm)
        return norm

    def _step_of_deepspeed(
        self, original: Function, engine: Any, *args: Any, **kwargs: Any
    ) -> object:
        updates = self._updates
        with patched(self._names, "engine", engine):
            result = original(engine, *args, **kwargs)
        if self._record and self._updates > updates:
            self._record.steps[-1].norms += _finite(engine.get_global_grad_norm())
            self._record.write(self._request.folder)
        return result

    # Steps that PyTorch's hooks do not see

    def _add_param_group(
        self, original: Function, optimizer: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if not self._has_begun_training and not self._batches:
            _memory.end_of(PeakPhase.START)
        self._optimizers.add(optimizer)
        self._outputs.stop()
        return original(optimizer, *args, **kwargs)

    def _wrap_own_steps(self) -> None:
        for optimizer in self._optimizers:
            _patches.optimizer_step(optimizer, self._own_step)

    def _new_optimizer_of_accelerate(self, original: Function, *args: Any, **kwargs: Any) -> None:
        self._wrap_own_steps()
        original(*args, **kwargs)

    def _between_steps(self) -> None:
        self._wrap_own_steps()
        if self._graphs and not self._updates and self._graphs.have_weights_changed():
            self._steps_without_optimizer += 1
            if self._steps_without_optimizer == self._request.steps:
                self._record = self._first_record()
                self._record.steps = [StepOfRank(0, 0) for _ in range(self._request.steps)]
        self._stop_after_last_step()

    def _own_step(self, original: Function, optimizer: Any, *args: Any, **kwargs: Any) -> object:
        """Records a `step` that the script has replaced, unless that leads to PyTorch's hooks."""
        if self._open_updates or optimizer not in self._optimizers:
            return original(*args, **kwargs)
        updates = self._updates
        before = _uncompiled(self._measure_before)(optimizer, (optimizer, *args), kwargs)
        result = original(*args, **kwargs)
        if self._updates > updates:
            self._optimizers.discard(optimizer)
        elif before:
            _uncompiled(self._record_update)(optimizer, before)
        return result

    # Steps

    def _before_update(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._open_updates += 1
        if self._open_updates == 1:
            self._before = self._measure_before(optimizer, args, kwargs)

    def _measure_before(
        self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> _BeforeUpdate | None:
        if getattr(optimizer, "found_inf", False):  # GradScaler has a fused optimizer skip it
            return None
        has_closure = any(map(callable, [*args[1:], kwargs.get("closure")]))
        groups = optimizer.param_groups
        trained = _weights_of(optimizer)
        facts.wait_for_gpu()
        with self._off_the_clock():
            return _BeforeUpdate(
                learning_rates=[float(x["lr"]) for x in groups if x.get("lr") is not None],
                trained=trained,
                weights=project(trained, self._updates),
                gradient=None if has_closure else self._gradient(optimizer, trained),
            )

    def _gradient(self, optimizer: Optimizer, trained: list[Tensor]) -> TensorsOfUpdate:
        """GradScaler leaves it to a fused optimizer to divide by the scale of the loss."""
        scale = getattr(optimizer, "grad_scale", None)
        gradients = list(self._names.gradients(trained))
        rows = project_each((x.values for x in gradients), self._updates)
        if isinstance(scale, Tensor):
            rows /= float(scale)
        names = [x.name for x in gradients]
        return TensorsOfUpdate(names, [x.elements for x in gradients], rows.numpy())

    def _after_update(self, optimizer: Optimizer, _args: object, _kwargs: object) -> None:
        self._open_updates -= 1
        if not self._open_updates and self._before:
            self._record_update(optimizer, self._before)

    def _record_update(self, optimizer: Optimizer, before: _BeforeUpdate) -> None:
        facts.wait_for_gpu()
        now = self._clock()
        with self._off_the_clock():
            record = self._record = self._record or self._first_record()
            step = self._current_step(record)
            gradient = before.gradient
            if gradient is None:
                gradient = self._gradient(optimizer, before.trained)
            change = project(before.trained, self._updates) - before.weights
            update = Update(record.rank, len(record.steps) - 1, step.updates)
            gradient.write(self._request.folder, update)
            if not step.updates:  # a script may have an optimizer for each weight
                buffers = self._buffers.measure(self._names.layers())
                buffers.write(self._request.folder, update)
            step.updates += 1
            step.learning_rates = list(dict.fromkeys(step.learning_rates + before.learning_rates))
            step.norms += self._norms
            self._norms = []
            step.weights = _plus(step.weights, before.weights)
            step.gradient = _plus(step.gradient, gradient.projections.sum(0))
            step.change = _plus(step.change, change)
            step.seconds += now - self._last_update_end
            _memory.end_of(PeakPhase.UPDATE)
            _memory.write_to(record, before.trained)
            facts.update_split(record)
            self._fits.write_to(record)
            self._calls.write_to(record)
            self._update_precision(record, before.trained)
            record.write(self._request.folder)
        self._updates += 1
        self._last_update_end = now

    def _update_precision(self, record: RankRecord, trained: list[Tensor]) -> None:
        if not (graphs := self._graphs):
            return
        graphs.forget_weights()
        types = set(graphs.types)
        if graphs.has_hidden_types or not types:
            types.add(getattr(torch, record.precision, torch.float32))
        record.rounding_precision = facts.precision_of(types, trained)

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
