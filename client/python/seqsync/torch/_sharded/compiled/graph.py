"""Runs a graph that Dynamo has captured on whole shapes, stretch by stretch."""

from __future__ import annotations

import operator
from collections.abc import Hashable
from typing import Any

from torch import fx, nn

from seqsync.torch._sharded import views
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.compiled import keys
from seqsync.torch._sharded.compiled.functions import Compiler
from seqsync.torch._sharded.compiled.nodes import (
    RUNS_ALONE,
    Values,
    operator_name,
    replace_leaves,
    run_node,
)
from seqsync.torch._sharded.compiled.rehearsal import Rehearsed, rehearse
from seqsync.torch._sharded.compiled.stretch import Stretch
from seqsync.torch._sharded.operators import each_tensor

_CACHED = 64  # kinds of operands, and sizes of them, at one position of a graph


class SplitGraph:
    """Takes the place of the function that the user's backend would have made of `module`."""

    def __init__(self, name: str, module: fx.GraphModule, compiler: Compiler) -> None:
        nodes = list(module.graph.nodes)
        self._name = name
        self._module = module
        self._compiler = compiler
        self._arguments = [node for node in nodes if node.op == "placeholder"]
        self._attributes = {
            node: operator.attrgetter(node.target)(module)
            for node in nodes
            if node.op == "get_attr"
        }
        self._nodes = [node for node in nodes if node.op.startswith("call")]
        self._output = nodes[-1]
        self._examples = {node: node.meta.get("example_value") for node in nodes}
        self._last_uses: dict[fx.Node, int] = {}  # as positions in `_nodes`
        for position, node in enumerate([*self._nodes, self._output]):
            self._last_uses.update(dict.fromkeys(node.all_input_nodes, position))
        self._starts: dict[int, _Start] = {}

    def __call__(self, *args: object) -> Any:
        if views.rewinding.period:  # a checkpoint is recomputing
            args = each_tensor(args, views.as_before)
        values = dict(zip(self._arguments, args, strict=True)) | self._attributes
        call = running.call
        if call is None or call.ranks_may_differ or is_bypassed():
            for position in range(len(self._nodes)):
                self._run_by_rule(position, values)
        else:
            self._run_in_stretches(call, values)
        return replace_leaves(self._output.args[0], fx.Node, values.__getitem__)

    def _run_in_stretches(self, call: SplitCall, values: Values) -> None:
        stretches = 0
        between = []
        position = 0
        while position < len(self._nodes):
            stretch = self._stretch_at(position, call, values)
            if stretch.end > position:
                stretch.run(call, values)
                stretches += stretch.operators > 0
                for node in stretch.inputs:
                    if self._last_uses[node] < stretch.end:
                        del values[node]
            if stretch.reason:
                name = operator_name(self._nodes[stretch.end])
                between.append(f"{name}, which {stretch.reason}")
                self._run_by_rule(stretch.end, values)
            position = stretch.end + 1
        if call.in_forward:
            call.graphs[self._name, stretches, tuple(between)] += 1
            call.stretches_run += stretches

    def _run_by_rule(self, position: int, values: Values) -> None:
        """Runs one node, and frees the values that no later one uses."""
        node = self._nodes[position]
        result = run_node(node, values.__getitem__)
        if node.users:
            values[node] = result
        for operand in node.all_input_nodes:
            if self._last_uses[operand] == position:
                del values[operand]

    def _stretch_at(self, position: int, call: SplitCall, values: Values) -> Stretch:
        if reason := self._nodes[position].meta.get(RUNS_ALONE):
            return Stretch(position, reason)
        if position not in self._starts:
            self._starts[position] = _Start(self._readable(position, values))
        start = self._starts[position]
        description = keys.Description(call, map(values.__getitem__, start.readable))
        kinds = keys.describe_state(call), description.kinds
        key = kinds, *description.numbers
        stretch = start.by_sizes.get(key) or start.fitting(kinds, call, values)
        if stretch is None:
            found = rehearse(call, self._nodes, position, values, self._examples, self._compiler)
            start.rehearsed = [*start.rehearsed[1 - _CACHED :], (kinds, found)]
            stretch = found.bound(call, values)
            assert stretch, "a stretch fits the values with which it was rehearsed"
        if len(start.by_sizes) >= _CACHED:
            start.by_sizes.clear()
        start.by_sizes[key] = stretch
        return stretch

    def _readable(self, position: int, values: Values) -> list[fx.Node]:
        """Returns the values that a stretch from `position` on may read, and that may change."""
        found: dict[fx.Node, None] = {}
        for node in self._nodes[position:]:
            if RUNS_ALONE in node.meta:
                break
            found.update(dict.fromkeys(filter(values.__contains__, node.all_input_nodes)))
        return [node for node in found if not self._is_guarded(node, values[node])]

    def _is_guarded(self, node: fx.Node, value: object) -> bool:
        """Dynamo calls this graph only with parameters of the types and shapes that it has seen."""
        if type(value) is not nn.Parameter or node.op != "placeholder":
            return False
        example = self._examples[node]
        return example is not None and all(type(size) is int for size in example.shape)


class _Start:
    """The stretches that begin at one position of a graph."""

    def __init__(self, readable: list[fx.Node]) -> None:
        self.readable = readable
        self.rehearsed: list[tuple[Hashable, Rehearsed]] = []  # with the kinds of its operands
        self.by_sizes: dict[Hashable, Stretch] = {}

    def fitting(self, kinds: Hashable, call: SplitCall, values: Values) -> Stretch | None:
        """Returns an earlier stretch whose conditions the sizes of `values` satisfy, if any."""
        for its_kinds, rehearsed in self.rehearsed:
            if its_kinds == kinds and (stretch := rehearsed.bound(call, values)):
                return stretch
        return None
