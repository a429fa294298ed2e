"""Tells the script's code from that of libraries, and reads the names in its bytecode."""

from __future__ import annotations

import dis
import functools
import sys
import types
from collections.abc import Collection
from typing import NamedTuple

from seqsync import _packages

_LIBRARIES = _packages.UNWATCHED_GLOBALS | sys.stdlib_module_names
_ASSIGNMENTS = "STORE_GLOBAL", "STORE_ATTR", "DELETE_GLOBAL", "DELETE_ATTR"
# These methods change a list, a dict, a set or a deque.
_MUTATORS = frozenset(
    "add append appendleft clear discard extend extendleft insert pop popitem popleft remove "
    "reverse rotate setdefault sort update".split()
)


class CodeNames(NamedTuple):
    variables: frozenset[str]  # the global ones
    attributes: frozenset[str]
    assigned: frozenset[str]  # those of both kinds, and of closures, that it assigns or deletes
    changed: frozenset[str]  # all names on the lines that change the items of a container


def is_of_script(module_name: str, packages_of_model: Collection[str] = ()) -> bool:
    """Returns whether the variables of a Python module are searched.

    Those of an installed package are only if it defines a module of the model. See Note [Missed
    state] in reach.py.
    """
    package = _packages.package_of(module_name)
    if package in _LIBRARIES and package != "__main__":
        return False
    file = str(getattr(sys.modules.get(module_name), "__file__", ""))
    return package in packages_of_model or not _packages.is_installed(file)


def is_function_of_script(x: object) -> bool:
    while isinstance(x, functools.partial | types.MethodType):
        x = x.func if isinstance(x, functools.partial) else x.__func__
    return isinstance(x, types.FunctionType) and is_of_script(str(x.__globals__.get("__name__")))


@functools.lru_cache(maxsize=8192)
def names_in(code: types.CodeType) -> CodeNames:
    """Returns what `code` and the functions inside it name.

    The bytecode does not show a name in a string, as in `getattr(settings, name)`. Note [Missed
    state] in reach.py says what catches that.
    """
    variables = set()
    attributes = set()
    assigned = set()
    changed: set[str] = set()
    on_line: set[str] = set()
    line_starts = dict(dis.findlinestarts(code))
    for instruction in dis.get_instructions(code):
        operation, name = instruction.opname, instruction.argval
        if instruction.offset in line_starts:
            on_line = set()
        if operation.endswith("_GLOBAL"):
            variables.add(name)
        elif operation.endswith(("_ATTR", "_METHOD")):
            attributes.add(name)
        if operation in _ASSIGNMENTS or (operation == "STORE_DEREF" and name in code.co_freevars):
            assigned.add(name)
        elif _changes_items(instruction):
            changed |= on_line
        elif operation.startswith("LOAD") and isinstance(name, str):
            on_line.add(name)
    found = variables, attributes, assigned, changed
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            for names, inner_names in zip(found, names_in(inner), strict=True):
                names.update(inner_names)
    return CodeNames(*map(frozenset, found))


def _changes_items(instruction: dis.Instruction) -> bool:
    if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return instruction.argval in _MUTATORS
    return instruction.opname in ("STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR")
