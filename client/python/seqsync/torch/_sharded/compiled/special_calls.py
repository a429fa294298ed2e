"""Puts the calls of custom functions back into a captured graph, so that they find their rules.

    y = FusedNorm.apply(x, weight)

Dynamo traces into such a call, which tells it the shapes of the results. But the rule belongs to
the function, and not to the operators inside. So the call is marked while Dynamo traces, and here
takes the place of those operators. Where it cannot, they stay, which is right but may gather.
"""

from __future__ import annotations

import functools
import operator
from typing import Any

import torch
from torch import fx

from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._internals.dynamo_nodes import TRACED_CALL, Kind, NewObject, TracedCall
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE, replace_leaves
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.operators import BY_TARGET, Function, Kwargs

FUNCTION_NAME = "seqsync_function_name"  # in `node.meta`: the function that it was traced from

_REASON = "is a custom function"


def kind_of(function: Any) -> Kind:
    if function in BY_TARGET or not isinstance(function, type):
        return Kind.REGISTERED
    if not table.rule_of(function):
        return Kind.UNKNOWN
    # Like the script's own, such a function must not run before Dynamo has set the attributes.
    return Kind.REGISTERED if table.name_of(function) in table.READ_STATE else Kind.LIBRARY


def restore(graph: fx.Graph) -> None:
    for node in graph.nodes:  # an outer call comes first, and erases those inside it
        if dynamo_nodes.torch_name(node) == dynamo_nodes.ALLOWED_FUNCTION:
            node.meta[RUNS_ALONE] = _REASON
        elif call := node.meta.pop(TRACED_CALL, None):
            _restore_call(graph, node, call)
    for node in reversed(graph.nodes):
        if node.target is NewObject and not node.users:
            graph.erase_node(node)


def _restore_call(graph: fx.Graph, marker: fx.Node, call: TracedCall) -> None:
    remaining = set(graph.nodes)
    call.nodes = [node for node in call.nodes if node in remaining]
    if not _should_restore(call):
        graph.erase_node(marker)
        for node in call.nodes:
            node.meta[FUNCTION_NAME] = call.name
        return

    marker.args = replace_leaves(marker.args, fx.Node, _inline_object)
    if _is_linear_for_tiles(call):
        marker.target = _linear_of_zero_3
        marker.args = marker.args[1:]
    else:
        marker.target = _caller(call)
        marker.meta[RUNS_ALONE] = _REASON
    marker.meta["example_value"] = [node.meta.get("example_value") for node in call.results]
    positions = {node: position for position, node in enumerate(call.results)}
    for node in reversed(call.nodes):
        if not node.users:
            graph.erase_node(node)
        elif node in positions:
            node.op = "call_function"
            node.target = operator.getitem
            node.args = marker, positions[node]
            node.kwargs = {}


def _is_linear_for_tiles(call: TracedCall) -> bool:
    """ZeRO-3 replaces `F.linear` only so that no view of the weight is saved. Tiles save none."""
    has_tiles = running.call is not None and running.call.runtime.tile_tokens is not None
    return has_tiles and call.kind is Kind.LIBRARY and call.name == "LinearFunctionForZeroStage3"


def _linear_of_zero_3(args: tuple[object, ...], kwargs: Kwargs) -> list[object]:
    return [compat.linear(*args, **kwargs)]


def _inline_object(node: fx.Node) -> object:
    """A named tuple gets a node of its own, which would be listed as not compiled."""
    if node.target is NewObject:
        return NewObject(*replace_leaves(node.args, fx.Node, _inline_object))
    return node


def _should_restore(call: TracedCall) -> bool:
    # The script's own function may read an attribute or a global that has yet to be set.
    if call.has_pending_changes and call.kind is not Kind.LIBRARY:
        return False
    # Without gradients, a function may be nothing but operators, which have their own rules.
    if call.kind is Kind.UNKNOWN and not any(map(dynamo_nodes.higher_order_name, call.nodes)):
        return False
    return not _leaks_tensor(call)


def _leaks_tensor(call: TracedCall) -> bool:
    """Whether later code needs a tensor that the call has made but not returned."""
    unneeded = set(call.nodes)
    for node in reversed(call.nodes):
        if node in call.results or unneeded.issuperset(node.users):
            continue
        if not isinstance(node.meta.get("example_value"), int | torch.SymInt | torch.SymFloat):
            return True
        unneeded.remove(node)
    return False


def _caller(call: TracedCall) -> Function:
    """Returns a target that calls the function, and lists the tensors of its result."""
    paths = list(call.results.values())

    def run(function: Any, args: tuple[object, ...], kwargs: Kwargs) -> list[object]:
        if isinstance(function, type) and issubclass(function, torch.autograd.Function):
            function = function.apply
        args, kwargs = replace_leaves((args, kwargs), NewObject, _build)
        result = function(*args, **kwargs)
        return [functools.reduce(operator.getitem, path, result) for path in paths]

    run.__name__ = call.name
    return run


def _build(new: NewObject) -> object:
    built = object.__new__(new.cls)
    for name, value in replace_leaves(new.attributes, NewObject, _build).items():
        object.__setattr__(built, name, value)
    return built
