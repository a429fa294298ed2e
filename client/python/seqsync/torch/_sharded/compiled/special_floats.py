"""Unwraps the floats that Dynamo passes as tensors, before the graph runs.

With `dynamic=True`, a graph gets a norm's `eps` as a tensor, and calls `item()` where it first
needs it. That would end a stretch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import fx

from seqsync.torch._internals import dynamo_nodes
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE
from seqsync.torch._sharded.operators import Function


def prepare(graph: fx.Graph) -> Callable[[Function], Function]:
    """Removes the calls of `item`. Returns a decorator that makes them before the graph runs."""
    if dynamo_nodes.assumes_constants():
        _isolate_changing_floats(graph)
    arguments = [node for node in graph.nodes if node.op == "placeholder"]
    positions = []
    for position, argument in enumerate(arguments):
        readers = list(argument.users)
        if dynamo_nodes.is_wrapped_number(argument) and all(x.target == "item" for x in readers):
            positions.append(position)
            for reader in readers:
                reader.replace_all_uses_with(argument)
                graph.erase_node(reader)

    def passing_floats(run: Function) -> Function:
        def run_with_floats(*args: Any) -> object:
            values = list(args)
            for position in positions:
                values[position] = args[position].item()
            return run(*values)

        return run_with_floats if positions else run

    return passing_floats


def _isolate_changing_floats(graph: fx.Graph) -> None:
    """A float is a constant of a stretch, which would be compiled again for each of its values."""
    changing: set[fx.Node] = set()
    for node in graph.nodes:
        is_float = isinstance(node.meta.get("example_value"), torch.SymFloat)
        uses_one = not changing.isdisjoint(node.all_input_nodes)
        if is_float and (uses_one or node.op == "placeholder" or node.target == "item"):
            changing.add(node)
        if uses_one and not dynamo_nodes.higher_order_name(node):
            node.meta.setdefault(RUNS_ALONE, "takes a float that changes")
