"""Follows activation checkpoints. The script's recomputation sends its orders again.

A helper has no function to recompute. In a non-reentrant checkpoint, it only drops what autograd
saves, and takes that from the repeated orders. For a reentrant one, it has a node of its own.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync._graphs import walk
from seqsync._patching import patched
from seqsync.torch._core.attention.kept import KeptAttention
from seqsync.torch._internals import compat
from seqsync.torch._sharded.call import running, trusted
from seqsync.torch._sharded.interop.checkpoints import rewrap, unwrap
from seqsync.torch._sharded.offloading import marks
from seqsync.torch._sharded.operators import each_tensor, tensors_in
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, current, to_local
from seqsync.torch._single import alone, backward, helper, messages, model_code
from seqsync.torch._single.messages import Latest, thread
from seqsync.torch._single.orders import order
from seqsync.torch._single.process import Box, has_number, process, register

_of_checkpoint = functools.partial(order, is_operator=False, reads_kernels=False)


class _Shared:
    """Holds a rank's side of one checkpoint. All ranks make it in an order."""

    def __init__(self, inputs: list[Sharded], holds_inputs: bool) -> None:
        self.inputs, self.input_specs = _unwrap(inputs)
        self.outputs: list[Any] = []
        self.output_specs: list[Any] | None = None
        self.call = running.call
        self.first_views = views.now()
        self.kept = KeptAttention()
        self.surroundings = contextlib.ExitStack()  # of the present run
        # Only a helper has these. The script's checkpoint saves its inputs itself.
        self._held = _Held(self.inputs) if holds_inputs and not process.helpers else None
        self._slots: list[weakref.ref[Box]] = []  # one for each saved tensor
        self._unfilled: list[weakref.ref[Box]] | None = None  # in a recomputation
        self._stops_early = False
        if self._held:
            self.inputs = []
        register(self)
        backward.checkpoints.add(self)

    def begin_first_run(self) -> None:
        if process.context.runtime.keeps_attention:
            self.surroundings.enter_context(self.kept.first_run())

    def begin_recomputation(self, stops_early: bool) -> None:
        self._unfilled = self._slots[::-1]
        self._stops_early = stops_early
        self.surroundings.enter_context(views.rewound(self.first_views))
        if process.context.runtime.keeps_attention:
            self.surroundings.enter_context(self.kept.recomputation())

    def end_run(self, has_ended_early: bool) -> None:
        error = compat.StopRecomputation() if has_ended_early else None
        self.surroundings.__exit__(type(error) if error else None, error, None)

    def wrap_inputs(self) -> list[Sharded]:
        if self.call:
            self.call.enter_backward()
        inputs = self._held.values() if self._held else self.inputs
        return list(map(register, rewrap(inputs, self.input_specs)))

    def hooks(self) -> contextlib.AbstractContextManager[Any]:
        """Returns a helper's hooks on the tensors that an order saves."""
        if self._unfilled is None:
            return torch.autograd.graph.saved_tensors_hooks(self._drop, _from_recomputation)
        return torch.autograd.graph.saved_tensors_hooks(self._fill, lambda x: x)

    def _drop(self, _: Tensor) -> Box:
        slot = Box()
        self._slots.append(weakref.ref(slot))
        return slot

    def _fill(self, x: Tensor) -> Tensor:
        x = x.detach()
        if self._unfilled and (slot := self._unfilled.pop()()):
            slot.value = x
        if self._stops_early and not self._unfilled:
            raise compat.StopRecomputation
        return x


def _from_recomputation(slot: Box) -> Tensor:
    helper.serve_until(lambda: slot.value is not None)
    value: Tensor = slot.value
    slot.value = None
    return value


class _Held:
    """Keeps a helper's inputs of a checkpoint, on the host if the script offloads its own."""

    def __init__(self, tensors: Sequence[Any]) -> None:
        self._forms = [(x.device, x.requires_grad) for x in tensors]
        self._tensors = [x.detach() for x in tensors]
        if Latest.modes.offloads:
            self._tensors = [x.to("cpu", non_blocking=True) for x in self._tensors]

    def values(self) -> list[Tensor]:
        moved = zip(self._tensors, self._forms, strict=True)
        inputs = [(x.to(device, non_blocking=True), has) for x, (device, has) in moved]
        return [_as_result(x) if has_gradient else x for x, has_gradient in inputs]


def _as_result(x: Tensor) -> Tensor:
    """Returns `x` with a history, since autograd refuses a write to a leaf."""
    with torch.enable_grad():
        result: Tensor = compat.raw_apply(_WithHistory)(backward.new_anchor(), [x.detach()])
        return result


class _WithHistory(torch.autograd.Function):
    """No backward pass reaches it. That of a checkpoint runs the nodes of the first run."""

    @staticmethod
    def forward(ctx: Any, anchor: Tensor, values: list[Tensor]) -> Tensor:
        return values.pop()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[None, None]:
        return None, None


def _unwrap(tensors: Sequence[Sharded]) -> tuple[list[Any], list[Any]]:
    """Computes the deferred ones first, which would have no shard to save."""
    return unwrap(list(map(current, tensors)))


def _sharded_in(values: Sequence[Any]) -> list[int]:
    return [i for i, x in enumerate(values) if type(x) is Sharded and has_number(x)]


def _replaced(values: Sequence[Any], positions: Sequence[int], new: Sequence[Any]) -> list[Any]:
    result = list(values)
    for position, x in zip(positions, new, strict=True):
        result[position] = x
    return result


class _Checkpoint:
    """Stands for a checkpoint in the script, which saves plain shards instead of its inputs."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._call = running.call
        self._scope = running.scope
        self._shared: _Shared | None = None
        self._positions: list[int] = []
        self._own: dict[int, Sharded] = {}  # the script's own arguments, such as deferred masks

    def _strip(self, args: Sequence[Any], holds_inputs: bool) -> Sequence[Any]:
        self._positions = _sharded_in(args)
        if running.is_agreed or not (self._call or self._positions):
            return args
        self._own = {i: x for i, x in enumerate(args) if type(x) is Sharded and not has_number(x)}
        inputs = [args[i] for i in self._positions]
        self._shared = _of_checkpoint(_Shared, inputs, holds_inputs)
        shards, self._shared.inputs = self._shared.inputs, []
        for x, shard in zip(inputs, shards, strict=True):
            marks.pass_on(x, shard)
        saved = _replaced(args, [*self._positions, *self._own], [*shards, *[None] * len(self._own)])
        if measurement := measuring.current:
            for x in tensors_in(saved, []):
                measurement.keep(x)
        return saved

    def _restore(self, saved: Sequence[Any]) -> list[Any]:
        assert self._shared
        self._shared.inputs = [saved[i] for i in self._positions]
        inputs = _of_checkpoint(_Shared.wrap_inputs, self._shared)
        self._shared.inputs = []
        return _replaced(saved, [*self._positions, *self._own], [*inputs, *self._own.values()])

    @contextlib.contextmanager
    def _first_run(self) -> Iterator[None]:
        keeps = self._shared and process.context.runtime.keeps_attention
        measurement = measuring.current
        with contextlib.ExitStack() as stack:
            if keeps:
                stack.enter_context(self._run(_Shared.begin_first_run))
            if measurement and not measurement.in_operator:
                stack.enter_context(measurement.checkpointed())
            stack.enter_context(patched(thread, "in_checkpoint", True))
            yield

    @contextlib.contextmanager
    def _recomputation(self, stops_early: bool) -> Iterator[None]:
        with trusted(), model_code.inside(self._call, self._scope):
            with patched(thread, "in_checkpoint", True):
                with self._run(_Shared.begin_recomputation, stops_early):
                    yield

    @contextlib.contextmanager
    def _run(self, begin: Callable[..., None], *arguments: object) -> Iterator[None]:
        assert self._shared
        helpers = process.script
        _of_checkpoint(begin, self._shared, *arguments)
        has_ended_early = True
        try:
            yield
            has_ended_early = False
        finally:
            if helpers.loss:
                self._shared.end_run(has_ended_early=True)
            else:
                _of_checkpoint(_Shared.end_run, self._shared, has_ended_early)


class Recomputation(_Checkpoint):
    """Is the function of a non-reentrant checkpoint. See `_patches.checkpoint_frames`."""

    frame: weakref.ref[Any]
    ends_in_order = False  # An order has saved the last tensor, so all ranks may stop there.
    _saved_by_orders = -1  # the number of saved tensors, after the last order that has added any
    _pack: object = None  # the checkpoint's present hook

    def strip(self, args: Sequence[Any]) -> Sequence[Any]:
        return self._strip(args, holds_inputs=True)

    def shared(self) -> _Shared:
        """The function may also get sharded tensors from a closure, outside any call."""
        self._shared = self._shared or _of_checkpoint(_Shared, [], False)
        return self._shared

    def is_saving(self) -> bool:
        hooks = compat.saved_tensors_hooks()
        return hooks is not None and hooks[0] is self._pack

    def never_stop_early(self) -> None:
        compat.never_stop_early(self.frame())

    def count_saved(self) -> int:
        return compat.count_saved(self.frame())

    def after_order(self, saved_before: int) -> None:
        if self.count_saved() != saved_before:
            self._saved_by_orders = self.count_saved()

    @contextlib.contextmanager
    def _saving(self) -> Iterator[None]:
        pack, _ = compat.saved_tensors_hooks() or (None, None)
        with patched(self, "_pack", pack), patched(thread, "checkpoint", self):
            yield

    @contextlib.contextmanager
    def first_run(self) -> Iterator[None]:
        if running.is_agreed:
            yield
            return
        with self._first_run(), self._saving():
            yield
        is_last = self._saved_by_orders == self.count_saved()
        self.ends_in_order = is_last and compat.stops_early(self.frame())

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._shared:
            return self._function(*args, **kwargs)
        with self._recomputation(self.ends_in_order), self._saving():
            return self._function(*self._restore(args), **kwargs)


def run_reentrant(
    offloads: bool, apply: Callable[..., Any], function: Callable[..., Any], *args: Any
) -> Any:
    """Runs a reentrant checkpoint, whose `apply` sees only plain inputs and outputs."""
    return _Reentrant(function).apply(apply, args, offloads)


class _Reentrant(_Checkpoint):
    _has_run = False
    _output_positions: Sequence[int] = ()

    def apply(self, apply: Callable[..., Any], args: Sequence[Any], offloads: bool) -> Any:
        result = apply(self._body, *self._strip(args, holds_inputs=False))
        shared = self._shared
        assert shared
        outputs = result if isinstance(result, tuple) else [result]
        nodes = (x.grad_fn for x in outputs if isinstance(x, Tensor))
        node = next(filter(None, nodes), None)
        shared.outputs = [outputs[i] for i in self._output_positions]
        box, wrapped = _of_checkpoint(_wrap_outputs, shared, node is not None, offloads=offloads)
        if node is not None:  # The script's pass may reach it through a plain output alone.
            backward.exits[node] = box
        outputs = _replaced(outputs, self._output_positions, wrapped)
        return tuple(outputs) if isinstance(result, tuple) else outputs[0]

    def _body(self, *saved: Any) -> Any:
        shared = self._shared
        assert shared
        is_recomputation, self._has_run = self._has_run, True
        with trusted(), self._recomputation(False) if is_recomputation else self._first_run():
            result = self._function(*self._restore(saved))
            outputs = list(result) if isinstance(result, tuple) else [result]
            if not is_recomputation:
                self._output_positions = _sharded_in(outputs)
            _of_checkpoint(_unwrap_outputs, shared, [outputs[i] for i in self._output_positions])
            outputs = _replaced(outputs, self._output_positions, shared.outputs)
            outputs = [_whole(x) if type(x) is Sharded else x for x in outputs]
        shared.outputs = []
        if is_recomputation:
            nodes = [x.grad_fn for x in outputs if isinstance(x, Tensor) and x.grad_fn]
            messages.release([backward.exits[x] for x in walk(nodes) if _is_exit(x)])
            backward.thread.is_next_begun = True
        return tuple(outputs) if isinstance(result, tuple) else outputs[0]


def _is_exit(node: Any) -> bool:
    return isinstance(node, torch.autograd.function.BackwardCFunction) and node in backward.exits


def _whole(x: Tensor) -> Tensor:
    return alone.gather(x, "a checkpoint") if type(x) is Sharded else x


def _unwrap_outputs(shared: _Shared, outputs: list[Any]) -> None:
    """A recomputation returns the layouts of the first run, which the gradients have."""
    if shared.output_specs is None:
        _, shared.output_specs = _unwrap(outputs)
    pairs = zip(outputs, shared.output_specs, strict=True)
    shared.outputs = [to_local(x, spec.axes, spec.placement) for x, spec in pairs]


def _wrap_outputs(shared: _Shared, has_gradient: bool) -> tuple[Box, list[Sharded]]:
    box = register(Box())
    if not process.helpers:
        anchor = backward.new_anchor().requires_grad_(has_gradient)
        inputs, shared.inputs = shared.inputs, []
        box.value, *shared.outputs = compat.raw_apply(_Repeated)(shared, anchor, *inputs)
    outputs, shared.outputs = shared.outputs, []
    assert shared.output_specs is not None
    return box, list(map(register, rewrap(outputs, shared.output_specs)))


class _Repeated(torch.autograd.Function):
    """Is a helper's node for a reentrant checkpoint, whose outputs it has already."""

    @staticmethod
    def forward(ctx: Any, shared: _Shared, anchor: Tensor, *inputs: Tensor) -> tuple[Tensor, ...]:
        ctx.shared = shared
        ctx.save_for_backward(*inputs)
        return anchor.clone(), *(x.detach() for x in shared.outputs)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        shared = ctx.shared
        needs = zip(ctx.saved_tensors, ctx.needs_input_grad[2:], strict=True)
        inputs = shared.inputs = [x.detach().requires_grad_(is_needed) for x, is_needed in needs]
        exits = helper.serve()
        pairs = [(x.value, x.value.detach()) for x in exits]
        pairs += [x for x in zip(shared.outputs, grads[1:], strict=True) if x[0].requires_grad]
        shared.inputs = shared.outputs = []
        if pairs:
            roots, root_grads = zip(*pairs, strict=True)
            torch.autograd.backward(roots, root_grads)
        return None, None, *(x.grad for x in inputs)


def with_whole_results(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps the body of an unknown checkpoint, which gets whole tensors. It is split inside."""
    call, scope = running.call, running.scope

    def body(*args: Any, **kwargs: Any) -> Any:
        with trusted(), model_code.inside(call, scope), patched(thread, "in_checkpoint", True):
            return each_tensor(function(*args, **kwargs), _whole)

    return body
