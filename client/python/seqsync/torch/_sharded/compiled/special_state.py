"""Keeps the nodes that change PyTorch's global state out of stretches.

    with torch.autocast("cuda", enabled=False):
        y = router(x)

In a graph, such a block is one node that enters and one that leaves. An exception would skip the
second, and a checkpoint raises one whenever it has recomputed enough. So the state is restored.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, fx

from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._internals.dynamo_nodes import CONTEXTS, TRANSFORMS, torch_name
from seqsync.torch._sharded.compiled.nodes import RUNS_ALONE
from seqsync.torch._sharded.operators import Function

_VALUES = Tensor, int, float, torch.SymInt, torch.SymFloat, torch.SymBool


class _OpenContexts(threading.local):
    def __init__(self) -> None:
        self.exits: list[Callable[[], None]] = []  # the innermost comes last


_open = _OpenContexts()


def prepare(graph: fx.Graph) -> Callable[[Function], Function]:
    """Marks the nodes of `graph`. Returns a decorator that restores the state after an error."""
    _mark(graph)
    settings = list(filter(None, map(dynamo_nodes.setting_of, graph.nodes)))
    blocks = _blocks_of(graph)
    for enter, leave in blocks:
        _track(enter, leave)
    if not settings and not blocks:
        return lambda run: run
    return functools.partial(_restoring, settings)


def _mark(graph: fx.Graph) -> None:
    transforms = 0
    for node in graph.nodes:
        name = torch_name(node)
        transforms += name in TRANSFORMS
        if transforms:
            node.meta[RUNS_ALONE] = "is in a transform of torch.func"
        elif name in CONTEXTS or _is_only_an_effect(node):
            node.meta.setdefault(RUNS_ALONE, "changes global state")
        transforms -= name in TRANSFORMS.values()


def _is_only_an_effect(node: fx.Node) -> bool:
    """Whether `node` calls a function of PyTorch that neither takes nor gives a value."""
    if torch_name(node) in ("", dynamo_nodes.WITHOUT_EFFECT):
        return False
    examples = [each.meta.get("example_value") for each in (node, *node.all_input_nodes)]
    return not any(isinstance(value, _VALUES) for value in compat.tree_leaves(examples))


def _blocks_of(graph: fx.Graph) -> list[tuple[fx.Node, fx.Node]]:
    """Pairs the nodes that enter a context with those that leave it."""
    blocks = []
    entered = []
    for node in graph.nodes:
        if torch_name(node) in CONTEXTS:
            entered.append(node)
        elif entered and torch_name(node) == CONTEXTS[torch_name(entered[-1])]:
            blocks.append((entered.pop(), node))
    return blocks


def _track(enter_node: Any, leave_node: Any) -> None:
    """Has the two nodes keep `_open` up to date."""
    enter = enter_node.target
    leave = leave_node.target

    @functools.wraps(enter)
    def tracked_enter(*args: object, **kwargs: object) -> object:
        entered = enter(*args, **kwargs)
        _open.exits.append(functools.partial(dynamo_nodes.leave_context, leave, entered))
        return entered

    @functools.wraps(leave)
    def tracked_leave(*args: object, **kwargs: object) -> object:
        _open.exits.pop()
        return leave(*args, **kwargs)

    enter_node.target = tracked_enter
    leave_node.target = tracked_leave


def _restoring(settings: Sequence[tuple[Function, Function]], run: Function) -> Function:
    def run_or_restore(*args: object) -> object:
        depth = len(_open.exits)
        before = [(write, read()) for read, write in settings]
        try:
            return run(*args)
        except BaseException:
            while len(_open.exits) > depth:
                _open.exits.pop()()
            for write, value in before:
                write(value)
            raise

    return run_or_restore
