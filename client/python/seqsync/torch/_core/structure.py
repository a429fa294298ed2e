"""Walks over the arguments and the outputs of a call.

Their tensors may lie in mappings, sequences, dataclasses and the script's own objects. Each has a
path, by which messages name it:

    tensors_of({"loss": a, "hidden_states": (b,)})  # {"loss": a, "hidden_states.0": b}
    tensors_of(Batch(clip=a))                       # {"clip": a}

containers.py says what can be entered. Anything else is a leaf.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._core import containers

# An argument may refer to a whole data set. Beyond these bounds, a value counts as a leaf.
_OBJECTS_MAX = 4096
_ITEMS_MAX = 4096  # of one container inside an object
_DEPTH_MAX = 64


class Leaf(NamedTuple):
    path: str
    value: object
    in_object: bool  # its path leads through an attribute


def leaves_of(value: object) -> list[Leaf]:
    """Returns all that `value` holds. An object adds its class, as the attribute `__class__`."""
    leaves = []

    def collect(leaf: Leaf) -> object:
        leaves.append(leaf)
        return leaf.value

    _Walk(collect).visit(Leaf("", value, in_object=False))
    return leaves


def tensors_of(value: object) -> dict[str, Tensor]:
    """Returns the tensors in `value` by their paths."""
    return {path: x for path, x, _ in leaves_of(value) if isinstance(x, Tensor)}


def map_tensors(
    value: object, function: Callable[[str, Tensor], object], updates_objects: bool = False
) -> Any:
    """Returns `value` with `function(path, tensor)` in place of each tensor.

    Only the containers in which something changes are copied. With `updates_objects`, an object
    changes in place instead, since other code may refer to it. A KV cache of transformers stays as
    it is, since generation decides where its tensors live.
    """

    def replace(leaf: Leaf) -> object:
        return function(leaf.path, leaf.value) if isinstance(leaf.value, Tensor) else leaf.value

    walk = _Walk(replace, updates_objects, skips_caches=True)
    return walk.visit(Leaf("", value, in_object=False))


class _Walk:
    """Passes each leaf to `replace`, and rebuilds the containers around those that change."""

    def __init__(
        self,
        replace: Callable[[Leaf], object],
        updates_objects: bool = False,
        skips_caches: bool = False,
    ) -> None:
        self._replace = replace
        self._updates_objects = updates_objects
        self._skips_caches = skips_caches
        self._open: set[int] = set()  # the containers around the present value, by id
        self._in_cycle: set[int] = set()
        # An object is entered once. Holding it keeps its id in use.
        self._finished: dict[int, tuple[object, object]] = {}
        self._paths: set[str] = set()

    def visit(self, node: Leaf) -> Any:
        value = node.value
        if id(value) in self._open:
            self._in_cycle.add(id(value))
            return value
        if id(value) in self._finished:
            _, result = self._finished[id(value)]
            return result
        items = containers.items_of(value)
        if items is None or self._is_out_of_reach(node, items):
            return self._replace(self._with_unique_path(node))
        if self._skips_caches and containers.is_kv_cache(value):
            return value

        result = self._visit_items(node, items)
        if containers.is_object(value):
            self._finished[id(value)] = value, result
        return result

    def _is_out_of_reach(self, node: Leaf, items: containers.Items) -> bool:
        if len(self._open) >= _DEPTH_MAX or (node.in_object and len(items) > _ITEMS_MAX):
            return True
        return len(self._finished) >= _OBJECTS_MAX and containers.is_object(node.value)

    def _with_unique_path(self, leaf: Leaf) -> Leaf:
        """The keys 1 and "1" would give the same path."""
        while leaf.path in self._paths:
            leaf = Leaf(f"{leaf.path}'", leaf.value, leaf.in_object)
        self._paths.add(leaf.path)
        return leaf

    def _visit_items(self, node: Leaf, items: containers.Items) -> object:
        container = node.value
        changed = {}
        self._open.add(id(container))
        for key, item in items.items():
            path = f"{node.path}.{key}" if node.path else str(key)
            in_object = node.in_object or type(key) is containers.Attribute
            result = self.visit(Leaf(path, item, in_object))
            if result is not item:
                changed[key] = result
        self._open.remove(id(container))

        if not changed:
            return container
        if self._updates_objects and containers.has_identity(container):
            containers.update(container, changed)
            return container
        what = f"{node.path or 'the value'}, a {type(container).__name__},"
        if id(container) in self._in_cycle:  # the copy would lead back to the original
            raise UnsupportedError(f"{what} refers to itself; put its tensors in a dict")
        try:
            return containers.copy_with(container, items, changed)
        except Exception as error:  # its class may raise anything
            raise UnsupportedError(
                f"{what} cannot be copied with other tensors ({error!r}); put them in a dict"
            ) from error
