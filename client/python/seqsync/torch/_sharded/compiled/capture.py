"""Takes the graphs with sharded tensors from torch.compile, before its backend sees them.

A graph is taken if it has a sharded input or a node of traced.py. Dynamo guards the types of the
inputs and the hook that adds such nodes, so it keeps these graphs apart from those of unsplit
calls. All other graphs go to the backend unchanged.

A graph from before the first `parallelize` has no guard for the hook. If all its inputs are plain,
it runs whole in a split call.
"""

from __future__ import annotations

import functools
import operator
from typing import Any

from torch import fx

from seqsync import _patches
from seqsync.torch._internals import compat, dynamo, dynamo_loops, dynamo_nodes, private_names
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.compiled import flex, special_calls
from seqsync.torch._sharded.compiled.constants import GraphConstants
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE
from seqsync.torch._sharded.interop import traced, unpatched
from seqsync.torch._sharded.operators import Function
from seqsync.torch._sharded.tensor import Sharded


@functools.cache
def install() -> None:
    """Patches Dynamo when it next traces a function. In most scripts, it never does."""
    # It warns now, since without these patches seqsync never sees a call of `flex_attention`.
    can_capture = private_names.CAPTURE.check()
    traced.is_enabled = can_capture and not private_names.COMPILE.missing
    if can_capture and compat.has_version("torch", "2.5"):  # the first with `flex_attention`
        _patches.graph_capture(dynamo.compilation_entry(before=_patch_dynamo))
        _patches.graph_capture(dynamo.symbol_search(Sharded))  # `flex_attention` needs it earlier
    _patches.global_hook_warning(compat.has_global_hooks)


def prepare_call(has_tiles: bool) -> None:
    """Compiled code may reach a checkpoint or a backward pass before Dynamo traces anything new."""
    install()
    if traced.is_enabled and (has_tiles or compat.uses_compile()):
        _patch_dynamo()


@functools.cache
def _patch_dynamo() -> None:
    """Without the names for compiled layers, only the graph of `flex_attention` is taken."""
    _patches.graph_capture(dynamo.capture_methods(Sharded, not traced.is_enabled, _take))
    if traced.is_enabled:
        _patches.graph_capture(dynamo_nodes.call_methods(_will_take, special_calls.kind_of))
        _patches.graph_capture(dynamo.checkpoint_entry(lambda: running.call is not None))
        _patches.graph_capture(dynamo_loops.loop_limit())
        _patches.graph_capture(dynamo.method_lookup(_is_replaced_in_call))


def _is_replaced_in_call(method: str) -> bool:
    return running.call is not None and unpatched.is_replaced_method(method)


def _will_take(graph: object) -> bool:
    """Whether `_take` is already sure to take the graph that Dynamo is tracing."""
    return dynamo.has_sharded_input(graph) or bool(_own_nodes(dynamo.open_graphs(graph)))


def _take(captured: dynamo.Captured) -> Function | None:
    """Returns the function that runs a graph, or None if it has nothing to do with seqsync."""
    modules = captured.module.modules()  # with inner graphs, such as that of a checkpoint
    own_nodes = _own_nodes([x.graph for x in modules if isinstance(x, fx.GraphModule)])
    if not captured.has_sharded_input and not own_nodes:
        return None
    constants = GraphConstants(captured.module)
    if captured.is_flex:  # it has nothing to fuse besides its kernel
        run = flex.route_to_rule(captured.module, captured.compiler)
        return constants.logging(run, "flex_attention")
    if traced.is_enabled:
        _patches.graph_order()
    for node in own_nodes:
        if reason := traced.REASONS[node.target]:
            node.meta[RUNS_ALONE] = reason
            _drop_unused_results(node)
    run = _split_graph(captured.name, captured.compiler, captured.module)
    return constants.logging(run, "a compiled function")


def _own_nodes(graphs: list[fx.Graph]) -> list[fx.Node]:
    """Returns the nodes of traced.py."""
    return [node for graph in graphs for node in graph.nodes if traced.is_node(node)]


def _drop_unused_results(node: Any) -> None:
    """Replaces them with None, since deferred attention weights could not enter a stretch."""
    if not isinstance(node.meta.get("example_value"), tuple):
        return
    if any(user.target is not operator.getitem for user in node.users):
        return
    for user in list(node.users):
        if not user.users:
            node.graph.erase_node(user)
    used = {user.args[1] for user in node.users}
    function = node.target

    @functools.wraps(function)
    def run(*args: object, **kwargs: object) -> tuple[object, ...]:
        results = function(*args, **kwargs)
        return tuple(x if position in used else None for position, x in enumerate(results))

    node.target = run


def _split_graph(name: str, compiler: dynamo.Compiler, module: fx.GraphModule) -> Function:
    # Not every version of PyTorch can import these.
    from seqsync.torch._sharded.compiled import special
    from seqsync.torch._sharded.compiled.graph import SplitGraph

    split_body = functools.partial(_split_graph, name, compiler)
    decorate = special.prepare(module, compiler, split_body)
    # A stretch is a graph already. Dynamo would only add its guards before it runs it unchanged.
    graph = SplitGraph(name, module, None if compiler.is_eager else compiler)
    return decorate(graph.__call__)
