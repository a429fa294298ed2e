"""Tells the script's code from that of libraries, and reads the names in its bytecode."""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import types
from collections.abc import Collection
from typing import NamedTuple

from seqsync import _packages

_LIBRARIES = _packages.UNWATCHED_GLOBALS | sys.stdlib_module_names
_ASSIGNMENTS = "STORE_GLOBAL", "STORE_ATTR", "DELETE_GLOBAL", "DELETE_ATTR"
_ZEROING = "zero_", "fill_", "_foreach_zero_"
_CLEARING_LINES = 4  # from `if p.grad is not None` to `p.grad.zero_()`
# These methods change a list, a dict, a set or a deque.
_MUTATORS = frozenset(
    "add append appendleft clear discard extend extendleft insert pop popitem popleft remove "
    "reverse rotate setdefault sort update".split()
)


class CodeNames(NamedTuple):
    variables: frozenset[str]  # the global ones
    attributes: frozenset[str]
    assigned: frozenset[str]  # those of both kinds, and of closures, that it assigns or deletes
    assigned_on_self: frozenset[str]  # likewise the attributes of `self`, which are not among those
    changed: frozenset[str]  # the names of the containers whose items it changes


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
    on_self = set()
    changed = set()
    instructions = [x for x in dis.get_instructions(code) if x.opname != "EXTENDED_ARG"]
    for position, instruction in enumerate(instructions):
        operation, name = instruction.opname, instruction.argval
        if operation.endswith(("_GLOBAL", "_GLOBALS", "LOAD_NAME")):  # The last two are in a class.
            variables.add(name)
        elif operation.endswith(("_ATTR", "_METHOD")):
            attributes.add(name)
        if operation == "STORE_ATTR" and _last_name(instructions[position - 1]) == "self":
            on_self.add(name)
        elif operation in _ASSIGNMENTS or (operation == "STORE_DEREF" and name in code.co_freevars):
            assigned.add(name)
        else:
            changed.add(_changed_container(instructions, position))
    found = variables, attributes, assigned, on_self, changed - {""}
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            for names, inner_names in zip(found, names_in(inner), strict=True):
                names.update(inner_names)
    return CodeNames(*map(frozenset, found))


def names_in_forward(kind: type) -> frozenset[str]:
    """Returns the attributes that `forward` of a module's class names, inside its decorators."""
    forward = inspect.unwrap(getattr(kind, "forward", None))  # type: ignore[arg-type]
    is_function = isinstance(forward, types.FunctionType)
    return names_in(forward.__code__).attributes if is_function else frozenset()


def _last_name(instruction: dis.Instruction) -> str:
    """Returns the name that `instruction` loads last, or "" if it loads none."""
    name = instruction.argval[-1] if type(instruction.argval) is tuple else instruction.argval
    is_named = "LOAD" in instruction.opname and instruction.opname != "LOAD_CONST"
    return name if is_named and type(name) is str else ""


def _changed_container(instructions: list[dis.Instruction], position: int) -> str:
    """Returns the `x` of `x.append(...)`, `x[key] = ...` or `x[key] += ...`, or else ""."""
    instruction = instructions[position]
    if instruction.opname in ("LOAD_ATTR", "LOAD_METHOD") and instruction.argval in _MUTATORS:
        return _last_name(instructions[position - 1])
    is_augmented = (instruction.opname, instruction.arg) in (("DUP_TOP_TWO", None), ("COPY", 2))
    if not (is_augmented or instruction.opname in ("STORE_SUBSCR", "DELETE_SUBSCR")):
        return ""
    pushed = 0
    for before in range(position - 1, 0, -1):  # The key lies on the container.
        each = instructions[before]
        pushed += dis.stack_effect(each.opcode, each.arg)
        if pushed == 1:
            return _last_name(instructions[before - 1])
        if pushed > 1:  # One instruction has loaded two local variables.
            return str(each.argval[0]) if type(each.argval) is tuple else ""
    return ""


@functools.lru_cache(maxsize=256)
def clears_gradients(code: types.CodeType, line: int) -> bool:
    """Returns whether `code` clears a gradient at this `line`, or in the few lines after it."""
    if "zero_grad" in code.co_name:
        return True
    lines = range(line, line + _CLEARING_LINES)
    spans = [range(start, end) for start, end, number in code.co_lines() if number in lines]
    near = (x for x in dis.get_instructions(code) if any(x.offset in span for span in spans))
    return any(
        x.argval == "grad" if x.opname in _ASSIGNMENTS else _last_name(x) in _ZEROING for x in near
    )
