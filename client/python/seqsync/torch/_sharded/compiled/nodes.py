"""Reads and runs the single nodes of a captured graph."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from torch import fx

from seqsync.torch._sharded.operators import each_item

Values = dict[fx.Node, Any]  # the result of each node that has run and is still needed

# The key in `node.meta` of the reason why a node is never part of a stretch.
RUNS_ALONE = "seqsync_runs_alone"

_CONTAINERS = tuple, list, dict, slice


def replace_leaves(value: Any, kind: Any, function: Callable[[Any], Any]) -> Any:
    """Returns `value` with `function` applied to the instances of `kind` in it."""
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, tuple):
        return each_item(value, lambda item: replace_leaves(item, kind, function))
    if isinstance(value, list):  # those of a graph are of an immutable subclass
        return [replace_leaves(item, kind, function) for item in value]
    if isinstance(value, dict):
        return {key: replace_leaves(item, kind, function) for key, item in value.items()}
    if type(value) is slice:
        return slice(*replace_leaves((value.start, value.stop, value.step), kind, function))
    return value


def filler(template: Any, kind: type) -> Callable[[Any], Any]:
    """Returns a function of `source` that puts `source[leaf]` for each leaf of type `kind`.

    It equals `replace_leaves`, but searches a tuple or a dict only once.
    """
    if isinstance(template, kind):
        return operator.itemgetter(template)
    is_tuple = type(template) is tuple
    if not is_tuple and not isinstance(template, dict):
        return lambda source: replace_leaves(template, kind, source.__getitem__)
    items = list(template) if is_tuple else dict(template)
    pairs = enumerate(template) if is_tuple else template.items()
    holes = [(key, filler(x, kind)) for key, x in pairs if isinstance(x, (kind, *_CONTAINERS))]

    def fill(source: Any) -> Any:
        filled = items.copy()
        for key, fill_hole in holes:
            filled[key] = fill_hole(source)
        return tuple(filled) if is_tuple else filled

    return fill


def run_node(node: fx.Node, value_of: Callable[[fx.Node], Any]) -> Any:
    """Calls the operator of `node` as the script would, so that sharded tensors find its rule."""
    args, kwargs = replace_leaves((node.args, node.kwargs), fx.Node, value_of)
    return call_node(node, args, kwargs)


def call_node(node: fx.Node, args: Any, kwargs: Any) -> Any:
    if callable(node.target):
        return node.target(*args, **kwargs)
    if node.op == "call_method":
        return getattr(args[0], node.target)(*args[1:], **kwargs)
    assert node.graph.owning_module
    return node.graph.owning_module.get_submodule(node.target)(*args, **kwargs)


def operator_name(node: fx.Node) -> str:
    return str(getattr(node.target, "__name__", node.target))


def is_added(node: fx.Node) -> bool:
    """Whether the only use of a result is to be scaled and added, like a LoRA adapter's."""
    while len(node.users) == 1:
        (node,) = node.users
        name = operator_name(node)
        if name not in ("mul", "to"):
            return name in ("add", "add_", "iadd")
    return False
