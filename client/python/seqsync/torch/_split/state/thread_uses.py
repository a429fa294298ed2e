"""Finds the values that the script's other threads use, by the names in their bytecode.

    def watch():                    # runs on a thread
        SETTINGS.gain = 2.0         # a pass would take this write for its own, and undo it

A thread of a library has only its own objects, unless the script has given it a function.
"""

from __future__ import annotations

import functools
import types
from typing import Any

from torch import nn

from seqsync.torch._core.containers import SCALARS, has_dict, slots_of
from seqsync.torch._internals import compat
from seqsync.torch._split.sending import contents
from seqsync.torch._split.state import other_threads
from seqsync.torch._split.state.script_code import is_function_of_script, names_in

_OBJECTS_MAX = 4096  # whose attributes are followed
_ITEMS_MAX = 128  # A longer container holds data.


class ThreadUses:
    """Describes the threads that are running now. A table is known by its `id_of_table`."""

    def __init__(self) -> None:
        self.attributes: set[str] = set()  # that their code names, of any object
        self.direct: set[int] = set()  # the ids of their arguments and of their variables' values
        self.named: dict[int, set[Any]] = {}  # the keys that they name, by table
        self.assigned: dict[int, set[Any]] = {}  # those of them that they may assign
        self.changed: set[int] = set()  # the ids of the containers whose items they change
        self._assigned_names: set[str] = set()
        self._changed_names: set[str] = set()
        self._holders: dict[int, Any] = {}  # the objects found so far, by id
        for thread in other_threads.of_script():
            other_threads.watch_assignments()
            self._add_thread(other_threads.work_of(thread))
        if self.attributes or self.named:
            self._follow_attributes()
        if not self.attributes:
            self.direct = set()
        self.may_use_containers = bool(self.attributes or self.direct or self.changed)

    def uses_container(self, x: object, name: str) -> bool:
        """Returns whether a thread may use the container `x`, which is in the attribute `name`."""
        return name in self.attributes or id(x) in self.direct or id(x) in self.changed

    def _add_thread(self, work: list[Any]) -> None:
        self._add_all(work, is_direct=True)
        # The names of its parameters stand for any of the containers that it has been given.
        for function in work:
            if type(function) is types.FunctionType and is_function_of_script(function):
                code = function.__code__
                if not names_in(code).changed.isdisjoint(code.co_varnames[: code.co_argcount]):
                    self.changed.update(map(id, work))

    def _add_all(self, pending: list[Any], is_direct: bool) -> None:
        pending = pending.copy()
        while pending and len(self._holders) < _OBJECTS_MAX:
            x = pending.pop()
            if type(x) in SCALARS or id(x) in self._holders:
                continue
            self._holders[id(x)] = x
            if is_direct:
                self.direct.add(id(x))
            if type(x) is types.MethodType:
                pending += [x.__func__, x.__self__]
            elif type(x) is functools.partial:
                pending += [x.func, *x.args, *x.keywords.values()]
            elif is_function_of_script(x):
                pending += self._add_function(x)

    def _add_function(self, function: types.FunctionType) -> list[Any]:
        """Notes the names of `function`, and returns the values of its variables."""
        names = names_in(function.__code__)
        self.attributes |= names.attributes
        self._assigned_names |= names.assigned | names.assigned_on_self
        self._changed_names |= names.changed
        values = self._add_table(function.__globals__, {x: x for x in names.variables})
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        for name, cell in cells:
            values += self._add_table(cell, {"value": name})
        return values

    def _add_table(self, table: Any, names: dict[str, str]) -> list[Any]:
        """Notes the keys of `table` that code has named, and returns their values.

        `names` has the name of each key in the code.
        """
        entries = table if isinstance(table, dict) else contents.read(table)
        values = []
        for key, name in names.items():
            self.named.setdefault(id_of_table(table), set()).add(key)
            if name in self._assigned_names:
                self.assigned.setdefault(id_of_table(table), set()).add(key)
            if name in self._changed_names and key in entries:
                self.changed.add(id(entries.get(key)))
            values.append(entries.get(key))
        return values

    def _follow_attributes(self) -> None:
        """Finds what the named attributes lead to. A method among them brings further names."""
        known = None
        while known != (known := (len(self._holders), len(self.attributes))):
            names = {name: name for name in self.attributes}
            for x in list(self._holders.values()):
                tables = (self._add_table(table, names) for table in _tables_of(x))
                values = [value for each in tables for value in each]
                self._add_all([*values, *_items_of(x), *_methods_of(x, names)], is_direct=False)


def id_of_table(table: Any) -> int:
    """Returns a number that is equal for all ways to refer to the attributes of one object."""
    if not isinstance(table, contents.Names):
        return id(table)
    has_no_dict = isinstance(table.owner, type) or isinstance(table, contents.SlotNames)
    return id(table.owner if has_no_dict else table.table())


def _tables_of(x: Any) -> list[Any]:
    if issubclass(type(x), nn.Module):
        return [vars(x), compat.buffers_of(x), compat.modules_of(x)]
    if issubclass(type(x), type):
        return [contents.Names(x, None)]
    kind: type = type(x)
    slots = [contents.SlotNames(x)] if slots_of(kind) else []
    return [*slots, vars(x)] if has_dict(x) and type(vars(x)) is dict else slots


def _items_of(x: Any) -> list[Any]:
    if issubclass(type(x), nn.ModuleList | nn.ModuleDict | nn.Sequential):
        return list(x.children())
    if type(x) in (list, tuple, dict) and len(x) <= _ITEMS_MAX:
        return list(x.copy().values() if type(x) is dict else x)
    return []


def _methods_of(x: object, names: dict[str, str]) -> list[Any]:
    tables = map(vars, type(x).__mro__)
    found = (table[name] for table in tables for name in table.keys() & names)
    return list(filter(is_function_of_script, found))
