"""Runs the steps of a graph: stretches, and the single nodes between them.

Every layer of a model runs the same steps. So whatever follows from the graph alone is worked out
once, and a run only fetches the operands, calls the function and stores the results.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor, fx, nn

from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.compiled import tiled_stretch
from seqsync.torch._sharded.compiled.nodes import Values, call_node, filler, replace_leaves
from seqsync.torch._sharded.compiled.stretch import (
    Local,
    PlainOutput,
    Slot,
    Stretch,
    Tensors,
    Unwrapped,
)
from seqsync.torch._sharded.operators import tensors_in
from seqsync.torch._sharded.reporting.activations import measuring
from seqsync.torch._sharded.semantics import foreign, views
from seqsync.torch._sharded.tensor import Sharded, repeat_view, scale_of


class NodeReplay:
    """Runs one node by its rule. It is the last to use the values of `freed`."""

    def __init__(self, node: fx.Node, freed: Sequence[fx.Node]) -> None:
        self._node = node
        self._inputs = node.all_input_nodes
        self._args = filler(node.args, fx.Node)
        self._kwargs = filler(node.kwargs, fx.Node)
        self._freed = freed

    def run(self, call: SplitCall | None, values: Values) -> None:
        if call and Unwrapped in map(type, map(values.__getitem__, self._inputs)):
            wrap_all(call, values)
        result = call_node(self._node, self._args(values), self._kwargs(values))
        if self._node.users:
            values[self._node] = result
        for node in self._freed:
            del values[node]


class StretchReplay:
    """Runs a stretch whose sizes are numbers. It is the last to use the values of `freed`.

    `outside` has the nodes that are known to be in no stretch, and so need wrapped operands.
    """

    def __init__(self, stretch: Stretch, freed: Sequence[fx.Node], outside: set[fx.Node]) -> None:
        self.stretch = stretch
        self._freed = freed
        self._results = [(node, filler(result, Slot)) for node, result in stretch.results]
        returned: set[int] = set()
        # The positions in `Tensors` of the tensors that must have a wrapper.
        self._wrapped = {x for view in stretch.views for x in (view.view, view.root)}
        for node, result in stretch.results:
            positions = _positions_in(result)
            returned.update(positions)
            if type(result) is not Slot or not outside.isdisjoint(node.users):
                self._wrapped.update(positions)
        self._first_shown = min(returned | self._wrapped, default=None)

    def run(self, call: SplitCall, values: Values) -> int:
        """Adds the results of its nodes to `values`. Returns the number of tiles, or 0."""
        stretch = self.stretch
        tensors = self._operands(values)
        # An operand that becomes a result or the root of a view may reach a rule.
        shows_operand = self._first_shown is not None and self._first_shown < len(tensors)
        if shows_operand and Unwrapped in map(type, tensors):
            wrap_all(call, values)
            tensors = self._operands(values)

        tiles = tiled_stretch.tile_count(stretch, call, tensors)
        self._add_outputs(call, tensors, self._compute(call, tensors, tiles))
        for view in stretch.views:
            root = tensors[view.root]
            if tensors[view.view] is None:  # tiles would have made it a copy
                tensors[view.view] = repeat_view(view.steps, root)
            else:
                views.link(tensors[view.view], root, view.steps, view.detaches)
        for node, fill in self._results:
            values[node] = fill(tensors)
        for node in self._freed:
            del values[node]
        if call.in_forward:
            for kind, flops in stretch.flops:
                call.flops[kind] += flops
        return tiles

    def _operands(self, values: Values) -> Tensors:
        tensors: Tensors = []
        for node in self.stretch.inputs:
            x = values[node]
            if isinstance(x, (Tensor, Unwrapped)):
                tensors.append(x)
            else:
                tensors_in([x], tensors)
        return tensors

    def _compute(self, call: SplitCall, operands: Tensors, tiles: int) -> Sequence[Tensor | None]:
        grad_enabled = torch.is_grad_enabled()
        arguments = []
        for argument in self.stretch.arguments:
            if not isinstance(argument, Local):
                arguments.append(argument.find(call, operands))
                continue
            x = operands[argument.operand]
            if type(x) is Sharded or type(x) is Unwrapped:
                x.is_used |= grad_enabled
                arguments.append(x.local)
            elif type(x) is nn.Parameter and id(x) in call.parameters and not call.hooked:
                arguments.append(x)  # most operands are such, and `guard` would return them
            else:
                arguments.append(foreign.guard(call, x))

        assert self.stretch.compiled
        measurement = measuring.current
        if measurement:
            measurement.end_span()
        running.call = None  # so that Dynamo hands the function to the user's backend
        outputs: Sequence[Tensor | None]
        try:
            if tiles:
                outputs = tiled_stretch.compute(self.stretch, call, operands, arguments, tiles)
            else:
                outputs = self.stretch.compiled(*arguments)
        finally:
            running.call = call
        if measurement and (scale := max(map(scale_of, operands), default=1)) > 1:
            measurement.end_span(scale)
        return outputs

    def _add_outputs(
        self, call: SplitCall, tensors: Tensors, outputs: Sequence[Tensor | None]
    ) -> None:
        is_measuring = measuring.current is not None  # which counts a tensor when it is wrapped
        for output, local in zip(self.stretch.outputs, outputs, strict=True):
            if local is None:
                tensors.append(None)
                continue
            if isinstance(output, PlainOutput):
                tensors.append(output.wrap(local))
                continue
            placement = output.placement.find(call, tensors) if output.placement else None
            is_empty = placement is not None and not placement.total  # its wrapper makes it whole
            if is_measuring or is_empty or len(tensors) in self._wrapped:
                tensors.append(output.wrap(call, local, placement))
            else:
                tensors.append(Unwrapped(output, local, placement))


def wrap_all(call: SplitCall, values: Values) -> None:
    """Replaces each `Unwrapped` in `values`, for code that is no remembered stretch."""
    wrappers: dict[Unwrapped, Sharded] = {}  # several nodes may have one tensor
    for node, x in values.items():
        if type(x) is not Unwrapped:
            continue
        if x not in wrappers:
            wrappers[x] = x.output.wrap(call, x.local, x.placement)
            wrappers[x].is_used = x.is_used
        values[node] = wrappers[x]


def _positions_in(result: Any) -> Collection[int]:
    positions: list[int] = []
    replace_leaves(result, Slot, positions.append)
    return positions
