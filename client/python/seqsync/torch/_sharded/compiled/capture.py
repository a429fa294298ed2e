"""Takes the graphs with sharded tensors from torch.compile, before its backend sees them.

A graph is taken if it has a sharded input or a node of traced.py. Dynamo guards the types of the
inputs and the hook that adds such nodes, so it keeps these graphs apart from those of unsplit
calls. All other graphs go to the backend unchanged.

`flex_attention` arrives here too. It never consults `__torch_function__`, and calls torch.compile
itself if the script has not.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import operator

import torch
from torch import fx

from seqsync import _patches
from seqsync.errors import warn
from seqsync.torch import _compat, _dynamo
from seqsync.torch._sharded import flex_graphs, traced
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE
from seqsync.torch._sharded.operators import Function
from seqsync.torch._sharded.tensor import Sharded


@functools.cache
def install() -> None:
    """If PyTorch lacks a private name, only the graph of `flex_attention` is taken."""
    traced.is_enabled = _missing_name() is None
    _patches.global_hook_warning(_compat.has_global_hooks)
    if _compat.has_version("torch", "2.5"):  # the first with `flex_attention`
        with contextlib.suppress(ImportError, AttributeError):
            _patches.graph_capture(_dynamo.capture_methods(Sharded, not traced.is_enabled, _take))


@functools.cache
def warn_of_graph_breaks() -> None:
    """Says once why a compiled model gains little."""
    warn(
        f"torch.compile breaks its graph at each operator on a sharded tensor, since PyTorch "
        f"{torch.__version__} lacks a name that seqsync needs ({_missing_name()}); the results "
        "are right, but the model may be faster without torch.compile"
    )


def _missing_name() -> str | None:
    try:
        _dynamo.require_names()
        importlib.import_module("seqsync.torch._sharded.compiled.graph")
    except (ImportError, AttributeError) as error:
        return str(error)
    return None


def _take(captured: _dynamo.Captured) -> Function | None:
    """Returns the function that runs a graph, or None if it has nothing to do with seqsync."""
    own_nodes = _own_nodes(captured.module)
    if not captured.has_sharded_input and not own_nodes:
        return None
    if captured.is_flex:  # it has nothing to fuse besides its kernel
        return flex_graphs.route_to_rule(captured.module, captured.compiler.backend)
    for node in own_nodes:
        if reason := traced.REASONS[node.target]:
            node.meta[RUNS_ALONE] = reason
            _drop_unused_results(node)
    return _split_graph(captured.name, captured.compiler, captured.module)


def _own_nodes(module: fx.GraphModule) -> list[fx.Node]:
    """Returns the nodes of traced.py, with those in inner graphs such as a checkpoint's."""
    graphs = [inner.graph for inner in module.modules() if isinstance(inner, fx.GraphModule)]
    nodes = [node for graph in graphs for node in graph.nodes if inspect.isfunction(node.target)]
    return [node for node in nodes if node.target in traced.REASONS]


def _drop_unused_results(node: fx.Node) -> None:
    """A stretch would take them as inputs, and so compute deferred attention weights."""
    for user in list(node.users):
        if user.target is operator.getitem and not user.users:
            node.graph.erase_node(user)


def _split_graph(name: str, compiler: _dynamo.Compiler, module: fx.GraphModule) -> Function:
    # Not every version of PyTorch can import these.
    from seqsync.torch._sharded.compiled.graph import SplitGraph

    return SplitGraph(name, module, compiler).__call__
