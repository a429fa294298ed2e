"""A stretch: how to unwrap its operands, call its compiled function, and wrap the results.

It holds no tensor and no placement, only where to find them. So it serves every layer, plan and
rank. Its sizes are symbols until `bound` replaces them.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from seqsync.torch import _symbolic
from seqsync.torch._sharded import foreign, views
from seqsync.torch._sharded.activations import measuring
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.compiled.nodes import Values, replace_leaves
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.tensor import Sharded, from_local, scale_of
from seqsync.torch._transport.memory import upload

Tensors = list[Any]  # of one run: the operands, followed by the outputs


@dataclasses.dataclass(frozen=True)
class Slot:
    """Stands for the tensor at this position of `Tensors`."""

    position: int


class PlacementSource(NamedTuple):
    """The placement of an operand, or without one, equal blocks of `length` indices."""

    operand: int | None
    length: int = 0

    def find(self, call: SplitCall, tensors: Tensors) -> Placement:
        return call.blocks(self.length) if self.operand is None else tensors[self.operand].placement


# The three kinds of arguments of the compiled function


class Local(NamedTuple):
    """The plain tensor of an operand."""

    operand: int

    def find(self, call: SplitCall, tensors: Tensors) -> Tensor:
        x = tensors[self.operand]
        if type(x) is not Sharded:
            return foreign.guard(call, x)
        x.is_used |= torch.is_grad_enabled()
        return x.local


class Indices(NamedTuple):
    """This rank's indices in a placement, or their coordinates along one of its two axes."""

    placement: PlacementSource
    axis: int | None
    device: torch.device

    def find(self, call: SplitCall, tensors: Tensors) -> Tensor:
        placement = self.placement.find(call, tensors)
        indices = placement.local_indices if self.axis is None else placement.coordinates[self.axis]
        return upload(indices, self.device)


class Length(NamedTuple):
    """An empty tensor that carries a size. Dynamo would first compile for the value of an int."""

    length: int
    device: torch.device

    def find(self, call: SplitCall, tensors: Tensors) -> Tensor:
        return torch.empty(self.length, 0, device=self.device)


Argument = Local | Indices | Length


# The two kinds of its outputs


class ShardedOutput(NamedTuple):
    axes: Axes
    placement: PlacementSource | None
    strides: tuple[int, ...] | None

    def wrap(self, call: SplitCall, tensors: Tensors, local: Tensor) -> Tensor:
        if self.placement is None:
            return from_local(call, local)
        y = from_local(call, local, self.axes, self.placement.find(call, tensors))
        y.strides = self.strides
        return y


class PlainOutput(NamedTuple):
    is_exposed: bool  # see foreign.py

    def wrap(self, call: SplitCall, tensors: Tensors, local: Tensor) -> Tensor:
        # All outputs share one autograd node, so the mark goes on that of a view.
        return foreign.expose(local.view_as(local)) if self.is_exposed else local


class View(NamedTuple):
    """An output that must follow later writes to its root. Both are positions in `Tensors`."""

    view: int
    root: int
    steps: tuple[views.Step, ...]
    detaches: bool


class Stretch(NamedTuple):
    end: int  # the position of the first node after it
    reason: str | None  # why that node is no part of it
    inputs: Sequence[fx.Node] = ()  # the tensors in their values are the operands
    compiled: Callable[..., Sequence[Tensor]] | None = None
    arguments: Sequence[Argument] = ()
    outputs: Sequence[ShardedOutput | PlainOutput] = ()
    views: Sequence[View] = ()
    results: Sequence[tuple[fx.Node, object]] = ()  # with a `Slot` for each tensor
    flops: Sequence[tuple[str, int]] = ()
    operators: int = 0  # in `compiled`

    def bound(self, bindings: _symbolic.Bindings) -> Stretch:
        """Returns the stretch with numbers in the place of its symbols."""
        evaluate = functools.partial(_symbolic.evaluate, bindings=bindings)
        stretch: Stretch = replace_leaves(self, _symbolic.SYMBOLIC, evaluate)
        return stretch

    def run(self, call: SplitCall, values: Values) -> None:
        """Adds the results of its nodes to `values`."""
        tensors: Tensors = tensors_in(map(values.__getitem__, self.inputs), [])
        for output, local in zip(self.outputs, self._compute(call, tensors), strict=True):
            tensors.append(output.wrap(call, tensors, local))
        for view in self.views:
            views.link(tensors[view.view], tensors[view.root], view.steps, view.detaches)
        for node, result in self.results:
            values[node] = replace_leaves(result, Slot, lambda slot: tensors[slot.position])
        if call.in_forward:
            for kind, flops in self.flops:
                call.flops[kind] += flops

    def _compute(self, call: SplitCall, operands: Tensors) -> Sequence[Tensor]:
        assert self.compiled
        arguments = [argument.find(call, operands) for argument in self.arguments]
        measurement = measuring.current
        if measurement:
            measurement.end_span()
        running.call = None  # so that Dynamo hands the function to the user's backend
        try:
            outputs = self.compiled(*arguments)
        finally:
            running.call = call
        if measurement and (scale := max(map(scale_of, operands), default=1)) > 1:
            measurement.end_span(scale)
        return outputs
