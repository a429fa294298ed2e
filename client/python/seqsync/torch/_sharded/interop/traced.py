"""Lets the hooks and wrappers of seqsync be part of a graph that torch.compile captures.

Dynamo cannot trace code that looks at placements or plans. Such code becomes one node instead:

    @traced.node(example=torch.empty_like, reason="moves tokens")
    def balance(x): ...                  # runs with the graph, on the real sharded tensor

    if torch.compiler.is_dynamo_compiling() and traced.is_enabled:
        x = balance(x)

compiled/capture.py takes every graph that has such a node.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import fx

from seqsync.torch._internals import dynamo

Function = Callable[..., Any]

REASONS: dict[object, str | None] = {}  # of all node functions; None if a stretch may contain it
is_enabled = False  # compiled/capture.py has installed itself


def node(example: Function, reason: str | None = None) -> Callable[[Function], Function]:
    """Makes each call of a function one node. Its arguments must be tensors or constants.

    `example` gets them as fake tensors, and returns a result of the right shape. `reason` tells
    `explain` why the node is not compiled.
    """

    def decorate(function: Function) -> Function:
        @functools.wraps(function)
        def run(*args: object, **kwargs: object) -> object:
            if dynamo.is_capturing():
                return example(*args, **kwargs)
            return function(*args, **kwargs)

        run.__name__ = function.__name__.lstrip("_")
        REASONS[run] = reason
        torch.compiler.allow_in_graph(run)
        return run

    return decorate


def is_node(graph_node: fx.Node) -> bool:
    return inspect.isfunction(graph_node.target) and graph_node.target in REASONS
