"""Gives the operand log the operators of a captured graph, with their numbers.

    x * (1 + rank)  # Dynamo writes this rank's number into the graph

The text of a graph may rightly differ between ranks. It names their devices, and a size or a number
becomes a symbol once a rank has seen it change. So devices are left out, and each symbol gets its
value in the call. As in eager code, an operator on plain tensors counts only if its result reaches
a sharded one.
"""

from __future__ import annotations

import functools
import operator
import re
import zlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, fx

from seqsync.torch._internals import dynamo_nodes
from seqsync.torch._internals.dynamo_nodes import TRACED_CALL, Kind, SymbolicNumber
from seqsync.torch._sharded import operand_log
from seqsync.torch._sharded.compiled import writes
from seqsync.torch._sharded.compiled.nodes import operator_name
from seqsync.torch._sharded.interop import traced
from seqsync.torch._sharded.operand_log import LoggedGraph, LoggedNode
from seqsync.torch._sharded.operators import Function, tensors_in
from seqsync.torch._sharded.tensor import Sharded

_CACHED = 256  # values of the symbols of one graph, which each layer may have its own of
# How many arguments of a higher-order operator count. The others tune it, or reach a body.
_OWN_OPERANDS = {"flex_attention": 6, "cond": 1}
_LIBRARIES = torch.__path__[0], __file__.rpartition("/torch/")[0]


class GraphConstants:
    """Reads a graph as Dynamo has captured it, before seqsync rewrites its nodes."""

    def __init__(self, module: fx.GraphModule) -> None:
        arguments = [node for node in module.graph.nodes if node.op == "placeholder"]
        self._symbols = dynamo_nodes.symbols_of(arguments)
        self._nodes: list[LoggedNode] = []
        self._attributes: list[Tensor] = []  # the constant tensors
        sharded = {x for x in arguments if dynamo_nodes.is_of_type(x, Sharded)}
        read = self._add_graph(module, sharded, is_body=False)
        self._read = [position for position, node in enumerate(arguments) if node in read]
        self._evaluated = functools.lru_cache(_CACHED, typed=True)(self._evaluate)

    def logging(self, run: Function, name: str) -> Function:
        """Returns `run`, the function of the graph, as one operator of the log."""

        def run_logged(*args: Any) -> object:
            log = operand_log.current()
            if log is None:
                return run(*args)
            values = [args[position] for position in self._symbols.values()]
            graph = self._evaluated(*(x.item() if isinstance(x, Tensor) else x for x in values))
            tensors = [args[position] for position in self._read]
            log.add(name, [tensors, self._attributes], graph=graph)
            return operand_log.paused(lambda: run(*args))

        return run_logged

    def _evaluate(self, *values: float) -> LoggedGraph:
        bindings = dict(zip(self._symbols, values, strict=True))
        nodes = [_with_values(node, bindings) if node.symbols else node for node in self._nodes]
        text = repr([(node.name, node.numbers) for node in nodes])
        return LoggedGraph(nodes, zlib.crc32(text.encode()))

    def _add_graph(
        self, module: fx.GraphModule, sharded: set[fx.Node], is_body: bool
    ) -> set[fx.Node]:
        """Adds the operators of a graph and its bodies. Returns the nodes that they read."""
        calls = [node.meta[TRACED_CALL] for node in module.graph.nodes if TRACED_CALL in node.meta]
        # A rule takes the place of these, and a library may choose them by the rank's GPU.
        replaced = {node for call in calls if call.kind is not Kind.UNKNOWN for node in call.nodes}
        read: set[fx.Node] = set()
        for node in self._operators(module.graph, sharded, is_body):
            if node.op.startswith("call") and node not in replaced:
                self._nodes.append(self._describe(node))
                read.update(self._add_attributes(module, node))
            else:
                read.update(node.all_input_nodes)
        return {node for node in read if not self._is_number(node)}

    def _add_attributes(self, module: fx.GraphModule, node: fx.Node) -> list[fx.Node]:
        """Adds the bodies and the constant tensors of `node`. Returns the inputs that it reads."""
        is_read: dict[
            int, bool
        ] = {}  # by the id of an example, which a body shares with its caller
        for source in node.all_input_nodes:
            value = (
                operator.attrgetter(str(source.target))(module) if source.op == "get_attr" else None
            )
            if isinstance(value, Tensor):
                self._attributes.append(value)
            elif isinstance(value, fx.GraphModule):
                arguments = {x for x in value.graph.nodes if x.op == "placeholder"}
                read = self._add_graph(value, arguments, is_body=True)
                for x in arguments:
                    is_read[id(_example(x))] = x in read or is_read.get(id(_example(x)), False)
        # A body gets a tensor for its size alone only on a rank where that size is a symbol.
        return [x for x in node.all_input_nodes if is_read.get(id(_example(x)), True)]

    def _operators(self, graph: fx.Graph, sharded: set[fx.Node], is_body: bool) -> list[fx.Node]:
        """Returns the operators on `sharded` tensors, and those that their operands come from."""
        nodes = [node for node in graph.nodes if not self._is_number(node)]
        examples = {node: _example(node) for node in graph.nodes}
        needed = {nodes[-1]} if is_body else set()
        for node in nodes[:-1]:
            sources = [x for x in node.all_input_nodes if x in sharded]
            if sources or traced.is_node(node):
                sharded.add(node)
            if tensors_in(map(_example, sources), []) or traced.is_node(node):
                needed.add(node)
        operands: list[Tensor] = []
        for node in reversed(nodes):
            if node in needed or writes.changes(node, operands, examples):
                needed.update([node, *node.all_input_nodes])
                tensors_in(map(_example, node.all_input_nodes), operands)
        return [node for node in nodes if node in needed]

    def _is_number(self, node: fx.Node) -> bool:
        """Returns whether the result of `node` follows from the symbols, as a size does."""
        return all(map(self._is_known, _leaves(_example(node))))

    def _is_known(self, x: object) -> bool:
        formula = dynamo_nodes.formula_of(x)
        return formula.symbols.issubset(self._symbols) if formula else isinstance(x, int | float)

    def _describe(self, node: fx.Node) -> LoggedNode:
        numbers = list(self._numbers_in(_operands(node)))
        formulas = [
            x for x in self._numbers_in(node.all_input_nodes) if isinstance(x, SymbolicNumber)
        ]
        symbols = {str(x) for formula in formulas for x in formula.symbols}
        name = dynamo_nodes.higher_order_name(node) or operator_name(node)
        return LoggedNode(name, _line_of(node), numbers, frozenset(symbols))

    def _numbers_in(self, operands: object) -> Iterator[object]:
        for x in _leaves(operands):
            if isinstance(x, fx.Node) and self._is_number(x):
                yield from (dynamo_nodes.formula_of(y) or y for y in _leaves(_example(x)))
            elif operand_log.is_constant(x):
                yield x


def _operands(node: fx.Node) -> object:
    """Leaves out devices, and what Dynamo passes to a higher-order operator for its own use."""
    if name := dynamo_nodes.higher_order_name(node):
        return node.args[: _OWN_OPERANDS.get(name, 0)]
    if operator_name(node) in operand_log.CONVERSIONS:
        return [x for x in _leaves((node.args, node.kwargs)) if isinstance(x, torch.dtype)]
    return operand_log.values_read(operator_name(node), node.args, node.kwargs, writes=False)


def _with_values(node: LoggedNode, bindings: dict[object, float]) -> LoggedNode:
    numbers = [x.value(bindings) if isinstance(x, SymbolicNumber) else x for x in node.numbers]
    return node._replace(numbers=numbers)


def _example(node: fx.Node) -> object:
    return node.meta.get("example_value")


def _leaves(value: Any) -> list[object]:
    found: list[object] = []
    fx.node.map_aggregate(value, found.append)
    return found


def _line_of(node: fx.Node) -> str:
    """Returns the innermost line of the model's code that has led to `node`."""
    frames = re.findall(r'File "(.*)", line (\d+)', node.stack_trace or "")
    lines = [f"{file}:{line}" for file, line in frames if not file.startswith(_LIBRARIES)]
    return lines[-1] if lines else ""
