"""Watches the places that a call can reach, but that are not sent with it.

    BALANCE_LOSSES.append(loss)     # a global list would get the losses of other ranks' calls too
    self.options = {"gain": 0.5, "function": gelu}  # it is not all data, and so stays on its rank

They are the global variables and class attributes of the script, and the attributes of the model
that are no data, with their closures. A write shows in a comparison of their contents before and
after a call.

Nothing here is lent or undone. The watch skips libraries and reads only a part of a large variable.
A write that it misses draws no warning, and only `verify` shows its effect on the result.
"""

from __future__ import annotations

import functools
import sys
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn

from seqsync import _packages
from seqsync.torch._internals import compat
from seqsync.torch._models.sending import objects
from seqsync.torch._models.sending.values import CONTAINERS, is_data, is_scalar

_ITEMS_MAX = 1024  # that are read of one variable; of larger containers, only the length is
_LIBRARIES = _packages.UNWATCHED_GLOBALS | sys.stdlib_module_names

Contents = dict[str, Any]  # scalars, arrays and tensors, by their path inside one variable


class Write(NamedTuple):
    place: str
    has_graph: bool  # it has left a tensor that needs a gradient, such as an auxiliary loss


class UnsentWatch:
    """Tells later which of the places that are not sent have changed."""

    def __init__(self, holders: Mapping[str, object], skips_attributes: bool = False) -> None:
        """Reads the places that the `holders` of a model's state can reach.

        With `skips_attributes`, a global name for the value of an attribute is not watched.
        """
        self._skipped = set(map(id, holders.values()))
        self._attributes = {}
        self._closures = {}
        for path, holder in holders.items():
            for name, value in objects.children(holder):
                place = f"{path}.{name}".lstrip(".")
                if objects.is_function(value):
                    self._closures[f"the closure of {place}"] = objects.bound_values(value)
                elif not is_data(value):
                    self._attributes[f"the attribute {place}"] = value
                elif skips_attributes and not is_scalar(value):
                    self._skipped.add(id(value))
        defining = frozenset(_packages.package_of(type(x).__module__) for x in holders.values())
        self._namespaces = _namespaces(defining, len(sys.modules))
        self._before = self._read()  # it keeps the ids of the tensors in use
        self._versions = {place: _versions(x) for place, x in self._before.items()}

    def attributes(self) -> dict[str, Contents]:
        """Returns what the model's attributes held at first, by their place."""
        return {place: x for place, x in self._before.items() if place in self._attributes}

    def writes(self) -> list[Write]:
        found = []
        after = self._read()
        for place in self._before | after:
            before = self._versions.get(place, {})
            now = _versions(after.get(place, {}))
            if now != before:
                new = [after[place][path] for path in now if now[path] != before.get(path)]
                has_graph = any(isinstance(x, Tensor) and x.requires_grad for x in new)
                found.append(Write(place, has_graph))
        return found

    def _read(self) -> dict[str, Contents]:
        places = [
            *self._attributes.items(),
            *self._closures.items(),
            *_global_variables(self._namespaces),
        ]
        found = {place: _contents(value, self._skipped) for place, value in places}
        return {place: contents for place, contents in found.items() if contents}


@functools.lru_cache(maxsize=8)
def _namespaces(defining: frozenset[str], _module_count: int) -> list[ModuleType]:
    """Returns the Python modules of the script, and of the packages `defining` the model."""
    found = []
    for name, module in list(sys.modules.items()):
        if type(module) is not ModuleType:  # a lazy module would load itself
            continue
        file = str(vars(module).get("__file__"))
        is_script = file.endswith(".py") and not _packages.is_installed(file)
        package = _packages.package_of(name)
        if name == "__main__" or (package not in _LIBRARIES and (is_script or package in defining)):
            found.append(module)
    return found


def _global_variables(namespaces: list[ModuleType]) -> Iterator[tuple[str, object]]:
    for module in namespaces:
        for name, value in _variables(module):
            if not issubclass(type(value), type):
                yield f"the global variable {module.__name__}.{name}", value
            elif value.__module__ == module.__name__:
                for attribute, x in _variables(value):
                    yield f"the class attribute {name}.{attribute}", x


def _variables(namespace: object) -> list[tuple[str, Any]]:
    return [(name, x) for name, x in list(vars(namespace).items()) if not name.startswith("__")]


def _contents(variable: object, skipped: Collection[int]) -> Contents:
    found: Contents = {}
    room = _ITEMS_MAX
    pending: deque[tuple[str, Any, int]] = deque([("", variable, 0)])
    while pending:
        path, value, depth = pending.popleft()
        kind: Any = type(value)
        if id(value) in skipped or issubclass(kind, nn.Parameter):
            continue
        if is_scalar(value) or issubclass(kind, Tensor | np.ndarray):
            found[path] = value
        elif issubclass(kind, set | frozenset):  # its order differs between processes
            found[path] = len(value)
        elif kind in CONTAINERS and len(value) > room:
            found[path] = len(value)
        elif depth < objects.DEPTH_MAX and (issubclass(kind, CONTAINERS) or objects.is_plain(kind)):
            children = objects.children(value)[:room]
            room -= len(children)
            pending.extend((f"{path}.{_name(key)}", x, depth + 1) for key, x in children)
    return found


def _name(key: object) -> str:
    """Returns the part of a path that stands for `key`.

    An object is named by its class, since its text might be long or show an address.
    """
    return str(key) if is_scalar(key) or isinstance(key, tuple) else type(key).__name__


def _versions(contents: Contents) -> dict[str, object]:
    return {path: _version(value) for path, value in contents.items()}


def _version(value: Any) -> object:
    """Returns something that changes with `value`, without reading a large one."""
    if type(value) is Tensor:
        return id(value), compat.write_count(value)
    if isinstance(value, np.ndarray) and value.size <= _ITEMS_MAX:
        return np.asarray(value).tobytes()  # that of `numpy.ma.masked` would raise
    if isinstance(value, Tensor | np.ndarray):
        return id(value)
    return value if isinstance(value, int | str | bytes) else repr(value)  # a NaN equals no NaN
