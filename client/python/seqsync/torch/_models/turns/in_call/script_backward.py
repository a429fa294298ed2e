"""Surrounds each backward pass of the script, once a model is watched.

A call's node cannot see the rest of the graph. From here it learns whether it is the model's last,
whether the loss also uses the model's weights, and which gradients the script has asked for.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node

from seqsync import _patches
from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat
from seqsync.torch._models.turns.adapter import process
from seqsync.torch._models.turns.in_call import gradients, holding, relay, watched
from seqsync.torch._models.turns.in_call.reducers import DdpReducer
from seqsync.torch._models.turns.in_call.relay import CallInTurns, Wish
from seqsync.torch._models.turns.in_call.watched import WatchedModel


@functools.cache
def install() -> None:
    _patches.script_backward(compat.uncompiled(_run, recursive=False))


def _run(
    engine: Callable[..., Any],
    roots: Sequence[Any],
    grads: Sequence[Tensor],
    retains_graph: bool,
    creates_graph: bool,
    inputs: Sequence[Any],
    *args: Any,
    **kwargs: Any,
) -> Any:
    """`args` has `allow_unused` for `torch.autograd.grad`."""
    run = functools.partial(engine, roots, grads, retains_graph, creates_graph)
    if holding.calls.is_busy or process.turn or compat.in_backward():
        return run(inputs, *args, **kwargs)
    reducers = (model.reducer for model in watched.models())
    due = [x for x in reducers if isinstance(x, DdpReducer) and x.is_due]
    if not (due or relay.alive):
        return run(inputs, *args, **kwargs)

    nodes = gradients.nodes_of(roots)
    leaves = gradients.leaves_of(nodes)
    calls = [call for node in nodes if (call := getattr(node, "call_in_turns", None))]
    del nodes
    accumulates = kwargs["accumulate_grad"]
    if calls and accumulates and creates_graph:
        raise UnsupportedError(
            "a split call has no backward(create_graph=True); use torch.autograd.grad"
        )
    found: dict[int, Tensor] = {}
    anchors = []
    for model in {call.model for call in calls}:
        own = {call for call in calls if call.model is model}
        weights = _named_weights(model, inputs) if inputs else None
        for call in own:
            call.wish = Wish(accumulates, weights, creates_graph, retains_graph, own, found)
            anchors += [call.anchor] if weights else []
    try:
        if not accumulates:
            return _with_found(run, inputs, anchors, found, *args, **kwargs)
        _prepare(calls, due, leaves)
        result = run((*inputs, *anchors), *args, **kwargs)
    finally:
        for call in calls:
            call.wish = None
    for reducer in due:
        reducer.end()
    return result


def _named_weights(model: WatchedModel, inputs: Sequence[Any]) -> dict[int, Tensor]:
    named = set(map(id, inputs))
    return {i: p for i, p in enumerate(model.weights()) if id(p) in named}


def _prepare(calls: list[CallInTurns], due: list[DdpReducer], leaves: dict[Node, Tensor]) -> None:
    for call in calls:
        call.before_backward()
    models = [x for x in watched.models() if x.reducer in due or any(x is y.model for y in calls)]
    for model in models:
        weights = model.weight_ids()
        outside = {node: leaf for node, leaf in leaves.items() if id(leaf) in weights}
        if outside and model.communicates:  # all ranks must reduce these in the same pass
            holding.release("a weight of the model in the loss")
        model.reducer.begin(outside)


def _with_found(
    run: Callable[..., Any],
    inputs: Sequence[Any],
    anchors: list[Tensor],
    found: dict[int, Tensor],
    allows_unused: bool,
    **kwargs: Any,
) -> Any:
    """Runs `torch.autograd.grad`. The calls' nodes put the gradients of weights in `found`."""
    if not anchors:
        return run(inputs, allows_unused, **kwargs)
    results = []
    for x, grad in zip(inputs, run((*inputs, *anchors), True, **kwargs), strict=False):
        parts = [part for part in (grad, found.get(id(x))) if part is not None]
        if not (parts or allows_unused):
            raise RuntimeError(
                "One of the differentiated Tensors appears to not have been used in the graph. "
                "Set allow_unused=True if this is the desired behavior."
            )
        results.append(functools.reduce(torch.add, parts) if parts else None)
    return tuple(results)
