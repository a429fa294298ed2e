"""Reaches the tensors in a model's arguments and outputs.

They may lie in mappings, sequences and dataclasses. Each has a path, by which messages name it:

    tensors_of({"loss": a, "hidden_states": (b,)})  # {"loss": a, "hidden_states.0": b}
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

from torch import Tensor

_Items = Mapping[Any, object]


def map_tensors(value: object, function: Callable[[str, Tensor], object], path: str = "") -> Any:
    """Returns `value` with `function(path, tensor)` in place of each tensor.

    Only the containers in which something changes are copied.
    """
    if isinstance(value, Tensor):
        return function(path, value)
    items = _items_of(value)
    if items is None:
        return value
    changed = {}
    for key, item in items.items():
        mapped = map_tensors(item, function, f"{path}.{key}".lstrip("."))
        if mapped is not items[key]:
            changed[key] = mapped
    if not changed:
        return value
    return _copy_with(value, items, changed)


def _items_of(value: object) -> _Items | None:
    """Returns the contents of a container by key, field or index, or None for any other value."""
    if isinstance(value, MutableMapping):
        return value
    if isinstance(value, tuple | list):
        keys = getattr(value, "_fields", range(len(value)))
        return dict(zip(keys, value, strict=True))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def _copy_with(container: object, items: _Items, changed: _Items) -> object:
    if isinstance(container, tuple | list):
        values = list({**items, **changed}.values())
        construct: Callable[..., object] = type(container)
        is_named_tuple = hasattr(container, "_fields")
        return construct(*values) if is_named_tuple else construct(values)
    container = copy.copy(container)
    for key, item in changed.items():
        if isinstance(container, MutableMapping):
            container[key] = item
        else:
            object.__setattr__(container, key, item)  # the dataclass may be frozen
    return container


def tensors_of(value: object) -> dict[str, Tensor]:
    """Returns the tensors in `value` by their paths."""
    found: dict[str, Tensor] = {}
    map_tensors(value, found.setdefault)
    return found
