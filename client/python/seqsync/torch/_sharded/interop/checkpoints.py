"""Makes activation checkpoints recompute their function as a part of its split call.

    y = checkpoint(layer, x)  # `x` is sharded
    ...
    loss.backward()           # runs `layer(x)` again, after the call has ended

The second run must make the same splits and collectives as the first, so it enters the call
again. The checkpoint saves plain shards, so that hooks such as `save_on_cpu` gather nothing, and
they are wrapped again before the function sees them.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.checkpoint import CheckpointFunction

from seqsync.torch._core.attention.kept import KeptAttention
from seqsync.torch._core.runtime import Runtime
from seqsync.torch._internals import compat
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, running, trusted
from seqsync.torch._sharded.interop import block, new_memory
from seqsync.torch._sharded.interop.entry import entered
from seqsync.torch._sharded.interop.plain import watching_plain_tensors
from seqsync.torch._sharded.lone_reads import reads
from seqsync.torch._sharded.offloading import marks
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.reporting.activations import Measurement, measuring
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import (
    Sharded,
    current,
    from_local,
    full_tensor,
    is_split,
    to_local,
    why_never_compiled,
)

_CHECKPOINT_PARAMETERS = inspect.signature(CheckpointFunction.forward).parameters

runtimes: weakref.WeakSet[Runtime] = weakref.WeakSet()  # whose split calls have had a checkpoint


class Spec(NamedTuple):
    """All that is needed to make a `Sharded` from its local tensor again."""

    call: SplitCall
    axes: Axes
    placement: Placement | None
    strides: tuple[int, ...] | None
    shared_id: int

    def wrap(self, local: Tensor) -> Sharded:
        x = from_local(self.call, local, self.axes, self.placement)
        x.strides = self.strides
        x.shared_id = self.shared_id
        return x


def _spec_of(value: object) -> Spec | None:
    """Returns None for a value that has no local tensor, which includes a deferred one."""
    if type(value) is not Sharded or value.compute is not None:
        return None
    x = current(value)
    return Spec(x.call, x.axes, x.placement, x.strides, x.shared_id)


def unwrap(values: Sequence[Any]) -> tuple[list[object], list[Spec | None]]:
    """Returns `values` with local tensors in place of sharded ones, and the specs for `rewrap`."""
    for x in values:
        if type(x) is Sharded:
            x.is_used |= torch.is_grad_enabled()
    specs = [_spec_of(x) for x in values]
    unwrapped = [x.local if spec else x for x, spec in zip(values, specs, strict=True)]
    return unwrapped, specs


def rewrap(values: Sequence[Any], specs: Sequence[Spec | None]) -> list[Any]:
    """Undoes `unwrap`. Values without a spec stay as they are."""
    wrapped = list(values)
    for position, spec in enumerate(specs):
        if spec:
            wrapped[position] = spec.wrap(values[position])
    return wrapped


def _between_calls(values: Sequence[object]) -> list[Sharded]:
    """Returns the split tensors that the script passes from one submodule to the next."""
    return [x for x in values if is_split(x) and x.call.is_part and x.call.ranks_may_differ]


def agree_on_layouts(tensors: Sequence[Sharded]) -> None:
    """Precedes `unwrap`. Another rank may be reading a tensor alone, which gathers it on all."""
    for x in tensors:
        if is_split(x):  # unless an earlier round has gathered it
            x.call.reads.agree(x.shared_id, [x])


@contextlib.contextmanager
def _measured(measurement: Measurement, kept: KeptAttention) -> Iterator[None]:
    with kept.first_run(), measurement.checkpointed():
        yield


class _Resumed:
    """A function that a checkpoint calls later, as a part of the call that is running now."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._call = running.call
        if running.call:
            runtimes.add(running.call.runtime)
        self._scope = running.scope
        outer_block = None if running.call else block.current()
        self._replay = outer_block.begin_checkpoint() if outer_block else None
        self.has_run = True  # so that a call of this object is a recomputation
        self._kept = KeptAttention()
        self._specs: list[Spec | None] = []
        self._masks: dict[int, Sharded] = {}  # by their position in the arguments

    def strip(self, args: Sequence[object]) -> list[object]:
        """Returns the plain arguments that the checkpoint saves, and later passes to `__call__`."""
        agree_on_layouts(_between_calls(args))
        # A mask that has not been built is no input to save, since a checkpoint would detach it.
        self._masks = {}
        inputs = list(args)
        for position, x in enumerate(args):
            if type(x) is Sharded and x.mask_info is not None:
                self._masks[position] = x
                inputs[position] = None
        saved, self._specs = unwrap(inputs)
        for x, local in zip(inputs, saved, strict=True):
            if type(x) is Sharded and isinstance(local, Tensor) and local is not x:
                marks.pass_on(x, local)
        if measurement := measuring.current:
            for local in tensors_in(saved, []):
                measurement.keep(local)
        return saved

    def first_run(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds the first run, for which a non-reentrant checkpoint calls the function."""
        measurement = measuring.current
        return _measured(measurement, self._kept) if measurement else self._kept.first_run()

    def _restore(self, saved: Sequence[object]) -> list[Any]:
        return rewrap(saved, self._specs)

    @functools.partial(compat.uncompiled, recursive=False)
    def __call__(self, *args: object, **kwargs: object) -> object:
        with self._kept.recomputation() if self.has_run else self.first_run():
            try:
                return self._run(*args, **kwargs)
            finally:
                self.has_run = True

    @functools.partial(compat.uncompiled, recursive=False)
    def _run(self, /, *args: object, **kwargs: object) -> object:
        call = self._call
        args = tuple(self._masks.get(position, x) for position, x in enumerate(args))
        if not (call or self._replay or any(self._specs)):  # it has nothing to do with seqsync
            return self._function(*args, **kwargs)
        with contextlib.ExitStack() as stack:
            if call:
                call.enter_backward()
                if not running.call:
                    stack.enter_context(operand_log.in_backward_of(call))
                    stack.enter_context(call.surrounding_hooks())
                    stack.enter_context(watching_plain_tensors())
                    if operand_log.active.log:
                        stack.enter_context(new_memory.zeroed(call.runtime, call.options))
            stack.enter_context(trusted())
            stack.enter_context(entered(call, self._scope))
            inputs = self._restore(args)
            reads.share(_between_calls(inputs))
            if self._replay and self.has_run:
                stack.enter_context(block.inside(copy.copy(self._replay)))
            return self._function(*inputs, **kwargs)


class Recomputed(_Resumed):
    """The function of a non-reentrant checkpoint.

    Such a checkpoint demands that operators save the shapes that they saved before. So tensors
    that have become whole since the first run are split again for the second.

    Its first run gets the script's own tensors, and the second new wrappers. These must agree in
    all that decides how a compiled layer is cut into stretches.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        super().__init__(function)
        self._first_views = views.now()
        self._first_positions: list[int] = []  # of each argument, which may be passed twice
        self._opaque: list[str | None] = []  # why no stretch can use it

    def strip(self, args: Sequence[object]) -> list[object]:
        saved = super().strip(args)
        self._first_views = views.now()  # another rank may just have had an input gathered
        identities = list(map(id, args))
        self._first_positions = list(map(identities.index, identities))
        self._opaque = [why_never_compiled(x) if type(x) is Sharded else None for x in args]
        return saved

    def _restore(self, saved: Sequence[object]) -> list[Any]:
        inputs = super()._restore(saved)
        for position, spec in enumerate(self._specs):
            if spec:
                inputs[position] = inputs[self._first_positions[position]]
                inputs[position].why_opaque = self._opaque[position]
        return inputs

    @functools.partial(compat.uncompiled, recursive=False)
    def __call__(self, *args: object, **kwargs: object) -> object:
        with views.rewound(self._first_views):
            return super().__call__(*args, **kwargs)


@functools.cache
def is_reentrant(cls: type[torch.autograd.Function]) -> bool:
    """Whether `cls` is PyTorch's reentrant checkpoint or a copy, such as that of Open-Sora."""
    return inspect.signature(cls.forward).parameters.keys() == _CHECKPOINT_PARAMETERS.keys()


def run_reentrant(
    apply: Callable[..., object],
    function: Callable[..., object],
    *args: object,
) -> object:
    """Runs a reentrant checkpoint, whose `apply` sees only plain inputs and outputs."""
    resumed = _Resumed(function)
    resumed.has_run = False
    output_specs: list[Spec | None] | None = None

    def run(*saved: object) -> object:
        nonlocal output_specs
        result = resumed(*saved)
        outputs = list(result) if isinstance(result, tuple) else [result]
        agree_on_layouts(_between_calls(outputs))
        if output_specs is None:
            _, output_specs = unwrap(outputs)
        # A recomputation returns the layouts of the first run, which the gradients have.
        for position, spec in enumerate(output_specs):
            if spec:
                outputs[position] = to_local(outputs[position], spec.axes, spec.placement)
            else:
                outputs[position] = full_tensor(outputs[position])
        return tuple(outputs) if isinstance(result, tuple) else outputs[0]

    if call := running.call:
        args = tuple(foreign.guard(call, x) if type(x) is Tensor else x for x in args)
    result = apply(run, *resumed.strip(args))
    assert output_specs is not None
    outputs = rewrap(result if isinstance(result, tuple) else [result], output_specs)
    reads.share(_between_calls(outputs))
    return tuple(outputs) if isinstance(result, tuple) else outputs[0]


def resume(function: Callable[..., object], keeps_attention: bool) -> Callable[..., object]:
    """Returns the body of a checkpoint that passes it sharded tensors itself.

    With `keeps_attention`, every later call must have the inputs of the first.
    """
    resumed = _Resumed(function)
    resumed.has_run = not keeps_attention
    return resumed
