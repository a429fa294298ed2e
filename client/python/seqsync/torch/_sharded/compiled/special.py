"""Prepares the nodes of a captured graph that are no plain operators.

A rehearsal records only operators on tensors. Any other node runs between stretches, and does what
its source does without a compiler. This file handles attention and higher-order operators.

    special_calls.py   custom autograd functions, and functions with a registered rule
    special_floats.py  floats that Dynamo passes as tensors
    special_state.py   grad mode, autocast, and the transforms of torch.func
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any

from torch import Tensor, fx
from torch.utils.checkpoint import checkpoint, noop_context_fn

from seqsync.torch._internals import dynamo, dynamo_nodes
from seqsync.torch._sharded.compiled import flex, special_calls, special_floats, special_state
from seqsync.torch._sharded.compiled.functions import Compiler
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE
from seqsync.torch._sharded.interop import functions, unpatched
from seqsync.torch._sharded.operators import Function, each_tensor, tensors_in
from seqsync.torch._sharded.semantics import views
from seqsync.torch._sharded.tensor import Sharded, full_tensor

Splitter = Callable[[fx.GraphModule], Function]


def prepare(
    module: fx.GraphModule, compiler: Compiler, split_graph: Splitter
) -> Callable[[Function], Function]:
    """Rewrites the graph of `module`. Returns a decorator for the function that runs it.

    `split_graph` prepares the body of a higher-order operator, and returns its function.
    """
    special_calls.restore(module.graph)
    passing_floats = special_floats.prepare(module.graph)
    restoring_state = special_state.prepare(module.graph)
    split_graph = functools.cache(split_graph)  # several nodes may call one body
    for node in module.graph.nodes:
        if name := dynamo_nodes.higher_order_name(node):
            _prepare_higher_order(module, node, name, compiler, split_graph)
        elif dynamo_nodes.torch_name(node) == "scaled_dot_product_attention":
            node.meta[RUNS_ALONE] = "is attention"
        elif dynamo_nodes.torch_name(node) == dynamo_nodes.READ_DATA:
            node.target = getattr
            node.args = node.args[0], "data"
            node.meta[RUNS_ALONE] = "gives `.data`, whose writes PyTorch does not count"
        elif dynamo_nodes.torch_name(node) == dynamo_nodes.ASSIGN_DATA:
            node.target = _assign_data
            node.meta[RUNS_ALONE] = "replaces the memory of a tensor"
        elif _is_replaced(node):
            node.meta.setdefault(RUNS_ALONE, "the script has replaced")
    return lambda run: passing_floats(restoring_state(run))


def _is_replaced(node: fx.Node) -> bool:
    """A stretch calls functions by name, and so would apply a replacement once more, to shards."""
    functions = (getattr(home, name) for home, name in dynamo.public_names(node))
    return any(map(unpatched.may_be_patch, functions))


def _assign_data(x: Tensor, value: Tensor) -> Tensor:
    x.data = value
    return x


def _prepare_higher_order(
    module: fx.GraphModule, node: Any, name: str, compiler: Compiler, split_graph: Splitter
) -> None:
    if name == "flex_attention":
        node.target = flex.dispatcher(compiler(dynamo_nodes.flex_kernel(node)))
        node.meta[RUNS_ALONE] = "is attention"
    elif name in dynamo_nodes.CHECKPOINTS:
        node.target = _checkpointed(_body_of(module, node), split_graph)
        node.args = node.args[1:]
        node.kwargs = {}
        node.meta[RUNS_ALONE] = "has a graph of its own"
        name = "checkpoint"
    elif name in dynamo_nodes.PLAIN_CALLS:
        node.target = functools.partial(split_graph(_body_of(module, node)))
        node.args = node.args[dynamo_nodes.PLAIN_CALLS[name] :]
        node.meta[RUNS_ALONE] = "has a graph of its own"
    elif name == dynamo_nodes.REGISTER_HOOK:
        node.target = functools.partial(node.target)  # it calls the method of the sharded tensor
        node.meta[RUNS_ALONE] = "adds a hook"
        _isolate_source(node.args[0])
    elif name == dynamo_nodes.TRITON_LAUNCH:
        name = "a Triton kernel"
        node.target = functools.partial(_launch, name, node.target)
        node.meta[RUNS_ALONE] = "needs whole tensors"
    else:
        name = node.meta.get(special_calls.FUNCTION_NAME, name)
        node.target = functools.partial(functions.run_whole, name, node.target)
        node.meta[RUNS_ALONE] = "needs whole tensors"
    node.target.__name__ = name


def _isolate_source(hooked: fx.Node) -> None:
    """Keeps the operator that makes a tensor out of stretches.

    A hook on a stretch's output would miss the gradient of the tensor's uses inside the stretch.
    """
    example = hooked.meta.get("example_value")
    for node in hooked.graph.nodes:
        results = tensors_in([node.meta.get("example_value")], [])
        if node.op.startswith("call") and id(example) in map(id, results):
            node.meta.setdefault(RUNS_ALONE, "gives a tensor that gets a hook")


def _body_of(module: fx.GraphModule, node: Any) -> fx.GraphModule:
    body: fx.GraphModule = operator.attrgetter(node.args[0].target)(module)
    if reason := node.meta.get(RUNS_ALONE):  # what holds around the body holds in it
        _leave_uncompiled(body, reason)
    return body


def _leave_uncompiled(body: fx.GraphModule, reason: str) -> None:
    for node in body.graph.nodes:
        node.meta[RUNS_ALONE] = reason


def _checkpointed(body: fx.GraphModule, split_graph: Splitter) -> Function:
    """Like any compiled checkpoint, it is never reentrant and repeats its random numbers."""
    context_fn = dynamo_nodes.checkpoint_contexts(body) or noop_context_fn
    if context_fn is not noop_context_fn:  # a policy cannot see into compiled code
        _leave_uncompiled(body, "is in a selective checkpoint")
    run = split_graph(body)
    return functools.partial(checkpoint, run, use_reentrant=False, context_fn=context_fn)


def _launch(name: str, launch: Function, /, *args: object, **kwargs: object) -> object:
    """Runs a kernel that may write to any operand, so these and their views become whole."""
    for x in tensors_in((args, kwargs), []):
        if type(x) is Sharded:
            x.call.operator = name
            views.make_whole(x)
    args, kwargs = each_tensor((args, kwargs), full_tensor)
    return launch(*args, **kwargs)
