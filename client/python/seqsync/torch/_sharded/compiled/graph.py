"""Runs a graph that Dynamo has captured on whole shapes, stretch by stretch."""

from __future__ import annotations

import operator
from collections.abc import Hashable, Iterable
from typing import Any

from torch import fx, nn

from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.call import SplitCall, is_bypassed, running
from seqsync.torch._sharded.compiled import keys, tiled_stretch
from seqsync.torch._sharded.compiled.functions import Compiler
from seqsync.torch._sharded.compiled.nodes import (
    RUNS_ALONE,
    Values,
    filler,
    operator_name,
)
from seqsync.torch._sharded.compiled.rehearsal import Rehearsed, rehearse
from seqsync.torch._sharded.compiled.replay import NodeReplay, StretchReplay, wrap_all
from seqsync.torch._sharded.compiled.stretch import Stretch
from seqsync.torch._sharded.operators import each_tensor
from seqsync.torch._sharded.semantics import views

_CACHED = 64  # kinds of operands, and sizes of them, at one position of a graph


class SplitGraph:
    """Takes the place of the function that the user's backend would have made of `module`."""

    def __init__(self, name: str, module: fx.GraphModule, compiler: Compiler | None) -> None:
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
        self._by_rule = [
            NodeReplay(node, self._freed(node.all_input_nodes, end=position + 1))
            for position, node in enumerate(self._nodes)
        ]
        self._results = filler(self._output.args[0], fx.Node)

    def __call__(self, *args: object) -> Any:
        if log := operand_log.active.log:
            log.is_compiled = True
        if operand_log.current():  # its operators run only where a rank has no stretch yet
            return operand_log.paused(lambda: self(*args))
        if views.rewinding.period:  # a checkpoint is recomputing
            args = each_tensor(args, views.as_before)
        values = dict(zip(self._arguments, args, strict=True))
        values.update(self._attributes)
        call = running.call
        if call is None or call.ranks_may_differ or is_bypassed():
            for node in self._by_rule:
                node.run(call, values)
        else:
            self._run_in_stretches(call, values)
        return self._results(values)

    def _run_in_stretches(self, call: SplitCall, values: Values) -> None:
        stretches = 0
        between = []
        tile_counts = []
        position = 0
        while position < len(self._nodes):
            end = position
            reason = self._nodes[position].meta.get(RUNS_ALONE)
            if not reason:
                replay = self._stretch_at(position, call, values)
                end = replay.stretch.end
                reason = replay.stretch.reason
                if end > position:
                    if tiles := replay.run(call, values):
                        tile_counts.append(tiles)
                    if call.runtime.tile_tokens and call.in_forward:
                        self._note_results(call, replay.stretch, values)
                    stretches += replay.stretch.operators > 0
            if reason:
                between.append(f"{operator_name(self._nodes[end])}, which {reason}")
                self._by_rule[end].run(call, values)
            position = end + 1
        if call.in_forward:
            call.graphs[self._name, stretches, tuple(between)] += 1
            call.stretches_run += stretches
            if tile_counts:
                call.tiled[self._name, len(tile_counts), max(tile_counts)] += 1

    def _note_results(self, call: SplitCall, stretch: Stretch, values: Values) -> None:
        """Keeps the size of the largest result that exists for all tokens, for a warning."""
        size = tiled_stretch.largest_result(stretch, call, values)
        if size <= call.largest_untiled[0]:
            return
        if stretch.reason:
            cause = f"{operator_name(self._nodes[stretch.end])}, which {stretch.reason}"
        else:
            cause = f"a graph break in or after {self._name}"
        call.largest_untiled = size, cause

    def _stretch_at(self, position: int, call: SplitCall, values: Values) -> StretchReplay:
        """Returns the stretch of the previous layer if it fits, which it usually does."""
        if position not in self._starts:
            self._starts[position] = _Start(self._readable(position, values))
        start = self._starts[position]
        state = keys.describe_state(call)
        signature = state, keys.signature(call, map(values.__getitem__, start.readable))
        previous: tuple[object, StretchReplay] | None = call.stretches.get(start)
        if previous is None or previous[0] != signature:
            wrap_all(call, values)
            previous = call.stretches[start] = signature, self._find(position, call, values)
        return previous[1]

    def _find(self, position: int, call: SplitCall, values: Values) -> StretchReplay:
        """Returns a stretch of an earlier call that fits the operands, or rehearses one."""
        start = self._starts[position]
        description = keys.OperandKinds(call, map(values.__getitem__, start.readable))
        kinds = keys.describe_state(call), description.kinds
        key = kinds, *description.numbers
        if replay := start.by_sizes.get(key):
            return replay
        stretch = start.fitting(kinds, call, values)
        if stretch is None:
            found = rehearse(call, self._nodes, position, values, self._examples, self._compiler)
            start.rehearsed = [*start.rehearsed[1 - _CACHED :], (kinds, found)]
            stretch = found.bound(call, values)
            assert stretch, "a stretch fits the values with which it was rehearsed"
        if len(start.by_sizes) >= _CACHED:
            start.by_sizes.clear()
        replay = start.by_sizes[key] = self._replay_of(stretch)
        return replay

    def _replay_of(self, stretch: Stretch) -> StretchReplay:
        outside = {self._output, *self._nodes[stretch.end : stretch.end + 1]}
        outside.update(node for node in self._nodes if RUNS_ALONE in node.meta)
        return StretchReplay(stretch, self._freed(stretch.inputs, stretch.end), outside)

    def _freed(self, inputs: Iterable[fx.Node], end: int) -> list[fx.Node]:
        """Returns the `inputs` that no node from the position `end` on uses."""
        return [node for node in inputs if self._last_uses[node] < end]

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
        self.by_sizes: dict[Hashable, StretchReplay] = {}

    def fitting(self, kinds: Hashable, call: SplitCall, values: Values) -> Stretch | None:
        """Returns an earlier stretch whose conditions the sizes of `values` satisfy, if any."""
        for its_kinds, rehearsed in self.rehearsed:
            if its_kinds == kinds and (stretch := rehearsed.bound(call, values)):
                return stretch
        return None
