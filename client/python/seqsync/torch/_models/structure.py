"""Reaches the tensors in a model's arguments and outputs."""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

from torch import Tensor

Inputs = dict[str, Any]


def by_name(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Inputs:
    """The arguments of a call. The positional ones come first, and get a name if they have none."""
    parameters = inspect.signature(function).parameters.values()
    names = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    names += [f"argument {i}" for i in range(len(names), len(args))]
    return dict(**dict(zip(names, args, strict=False)), **kwargs)


def as_arguments(inputs: Inputs, positional: int) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """The inverse of `by_name`."""
    items = list(inputs.items())
    return tuple(value for _, value in items[:positional]), dict(items[positional:])


def map_tensors(value: Any, function: Callable[[str, Tensor], Any], path: str = "") -> Any:
    """A copy of `value` with `function(path, tensor)` in place of each tensor."""
    if isinstance(value, Tensor):
        return function(path, value)
    items: Mapping[Any, Any]
    if isinstance(value, MutableMapping):
        items = value
    elif isinstance(value, tuple | list):
        items = dict(zip(getattr(value, "_fields", range(len(value))), value, strict=True))
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        items = {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    else:
        return value
    new = {key: map_tensors(x, function, f"{path}.{key}".lstrip(".")) for key, x in items.items()}
    changed = {key: x for key, x in new.items() if x is not items[key]}
    if not changed:
        return value
    if isinstance(value, tuple | list):
        return (
            type(value)(*new.values())
            if hasattr(value, "_fields")
            else type(value)([*new.values()])
        )
    value = copy.copy(value)
    for key, x in changed.items():
        if isinstance(value, MutableMapping):
            value[key] = x
        else:
            object.__setattr__(value, key, x)
    return value


def tensors_of(value: Any) -> dict[str, Tensor]:
    found: dict[str, Tensor] = {}
    map_tensors(value, found.setdefault)
    return found
