"""Estimates which of the objects that reach.py has found a call can use.

    def forward(self, x):
        return x * next(self.gains)         # `gains` is used
    def configure_optimizers(self):
        return SGD(self.weights)            # `weights` is not, since no call leads here

The search follows every attribute and method, which costs little. But an object that keeps a call
from its turns counts only if the call's own code names the attribute or variable that leads to it.
"""

from __future__ import annotations

import functools
import types
from collections import defaultdict
from collections.abc import Iterable, Iterator

from torch import nn

from seqsync import _packages
from seqsync.torch._split.state import script_code

_ENTRIES = "forward", "encode", "decode", "generate"  # the methods whose calls take turns


class Uses:
    """Collects what the search meets. It does its work only at the first question."""

    def __init__(self, module_classes: Iterable[type]) -> None:
        self._module_classes = module_classes
        self._names: dict[str, object] = {}  # of the attributes and variables, by their path
        self.paths: defaultdict[int, list[str]] = defaultdict(list)  # of each object, by its id
        self.functions: list[types.FunctionType] = []  # of the script

    def add_name(self, path: str, name: object) -> None:
        self._names[path.lstrip(".")] = name

    def has_object(self, x: object) -> bool:
        return any(map(self.has_path, self.paths[id(x)]))

    def has_path(self, path: str) -> bool:
        name = self.last_name(path)
        return name is None or name in self.named

    def last_name(self, path: str) -> object:
        """Returns None if no attribute or variable leads to `path`, as for a hook."""
        return self._names.get(self._up_to_last_name(path))

    def owner(self, path: str) -> str:
        """Returns the path of the object that has the attribute `last_name`."""
        return self._up_to_last_name(path).rpartition(".")[0]

    def _up_to_last_name(self, path: str) -> str:
        path = path.lstrip(".")
        while path and path not in self._names:
            path = path.rpartition(".")[0]
        return path

    @functools.cached_property
    def named(self) -> set[object]:
        """Has the attributes and variables in the functions to which a call leads."""
        named: set[object] = {*_ENTRIES, *_called_by_libraries(self._module_classes)}
        waiting = [(x, set(map(self.last_name, self.paths[id(x)]))) for x in self.functions]
        while called := [x for x, names in waiting if not named.isdisjoint(names) or _runs(names)]:
            waiting = [(x, names) for x, names in waiting if x not in called]
            for function in called:
                names = script_code.names_in(function.__code__)
                named |= names.attributes | names.variables
                named.update(_strings_in(function.__code__))
        return named


def _strings_in(code: types.CodeType) -> Iterator[str]:
    """Yields its constants, with which `getattr` may name an attribute."""
    for x in code.co_consts:
        if isinstance(x, types.CodeType):
            yield from _strings_in(x)
        else:
            yield from (y for y in (x if type(x) is tuple else [x]) if type(y) is str)


def _runs(names: set[object]) -> bool:
    """Returns True for a hook or a special method, which runs although no code names it."""
    is_special = (str(x).startswith("__") and x not in ("__init__", "__post_init__") for x in names)
    return None in names or any(is_special)


def _called_by_libraries(module_classes: Iterable[type]) -> set[str]:
    """Returns the methods of base classes such as transformers', which a model may override."""
    bases = {base for kind in module_classes for base in kind.__mro__} - set(nn.Module.__mro__)
    trainers = _packages.PROCESS_OBJECTS - {"torch"}
    return {
        name
        for base in bases
        if _packages.package_of(base.__module__) in _packages.UNWATCHED_GLOBALS - trainers
        for name in vars(base)
        if name != "__init__"
    }
