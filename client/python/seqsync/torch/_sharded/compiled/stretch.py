"""A stretch: how to unwrap its operands, call its compiled function, and wrap the results.

It holds no tensor and no placement, only where to find them. So it serves every layer, plan and
rank. Its sizes are symbols until `bound` replaces them. replay.py runs it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, fx

from seqsync.torch._internals import symbolic
from seqsync.torch._sharded.call import SplitCall
from seqsync.torch._sharded.compiled.nodes import replace_leaves
from seqsync.torch._sharded.placement import Axes, Placement
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import Sharded, from_local
from seqsync.torch._transport.memory import upload

Tensors = list[Any]  # of one run: the operands, followed by the outputs


class Slot(int):
    """Stands for the tensor at this position of `Tensors`."""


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


class Indices(NamedTuple):
    """This rank's indices in a placement, or their coordinates along one of its two axes."""

    placement: PlacementSource
    axis: int | None
    device: torch.device

    def find(self, call: SplitCall, tensors: Tensors) -> Tensor:
        placement = self.placement.find(call, tensors)

        def upload_indices() -> Tensor:
            axis = self.axis
            indices = placement.local_indices if axis is None else placement.coordinates[axis]
            return upload(indices, self.device)

        return call.memo(("indices", placement, self.axis, self.device), upload_indices)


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

    def wrap(self, call: SplitCall, local: Tensor, placement: Placement | None) -> Sharded:
        if placement is None:
            return from_local(call, local)
        y = from_local(call, local, self.axes, placement)
        y.strides = self.strides
        return y


class PlainOutput(NamedTuple):
    is_exposed: bool  # see foreign.py

    def wrap(self, local: Tensor) -> Tensor:
        # All outputs share one autograd node, so the mark goes on that of a view.
        return foreign.expose(local.view_as(local)) if self.is_exposed else local


class Unwrapped:
    """An output that only later stretches read, and that therefore needs no `Sharded`."""

    def __init__(self, output: ShardedOutput, local: Tensor, placement: Placement | None) -> None:
        self.output = output
        self.local = local
        self.placement = placement
        self.is_used = False


class View(NamedTuple):
    """An output that must follow later writes to its root. Both are positions in `Tensors`."""

    view: int
    root: int
    steps: tuple[views.ViewStep, ...]
    detaches: bool


class ForTiles(NamedTuple):
    """What tiled_stretch.py must know of a stretch."""

    axes: Sequence[int | None]  # of the tokens in each argument, if it is split
    requires_grad: Sequence[bool]  # of each output
    uncompiled: Callable[..., Sequence[Tensor]]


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
    for_tiles: ForTiles | None = None  # if tiles would save memory

    def bound(self, bindings: symbolic.Bindings) -> Stretch:
        """Returns the stretch with numbers in the place of its symbols."""
        evaluate = functools.partial(symbolic.evaluate, bindings=bindings)
        stretch: Stretch = replace_leaves(self, symbolic.SYMBOLIC, evaluate)
        return stretch
