"""Reads the definitions of library functions from their source files.

transformers copies code between its models instead of sharing it. Comparing sources lets a shortcut
that is right for one model serve all copies, and no function that differs:

    is_copy(MistralMLP.forward, "llama", "LlamaMLP.forward")    # True

A function whose source differs or is missing is no copy, and runs under the ordinary rules.
script_code.py finds patches of the global names in a source. But two things are trusted: that a
file has the code that Python has loaded, and that the known model, here Llama, still suits the
shortcut. An untested version draws a warning. Only `verify` catches an edit of that model's file.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType
from typing import NamedTuple

import transformers


class Definition(NamedTuple):
    """What the source of a function says."""

    name: str  # with that of its class, if it is a method
    text: str  # equal for copies that differ only in comments, annotations and defaults
    references: frozenset[tuple[str, ...]]  # such as ("nn", "functional", "softmax")
    strings: frozenset[str]  # its string literals


def home(function: object) -> str:
    """Returns the name of the Python module whose file defines `function`, or "".

    `functools.wraps` copies `__module__`, but neither the globals nor the file name.
    """
    if not isinstance(function, FunctionType):
        return ""
    path = function.__code__.co_filename
    if path != function.__globals__.get("__file__") and not path.startswith("<frozen "):
        return ""
    return str(function.__globals__.get("__name__"))


def undecorated(function: object) -> object:
    """Returns `function` without the decorators that transformers has put on it."""
    while home(function).startswith("transformers.utils.") and hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    return function


def definition_of(function: object) -> Definition | None:
    """Returns the definition of `function`, or None if its source cannot be read."""
    if not isinstance(function, FunctionType):
        return None
    code = function.__code__
    return _definitions(code.co_filename).get(code.co_firstlineno)


def is_copy(function: object, model: str, name: str) -> bool:
    """Returns whether transformers defines `function` with the source of `name` of `model`."""
    function = undecorated(function)
    if not home(function).startswith("transformers.models."):
        return False
    definition = definition_of(function)
    return definition is not None and definition.text == _text_of(model, name)


def path_of(model: str) -> str:
    """Returns the file that defines `model`, which this version of the library may lack."""
    return str(Path(transformers.__file__).parent / "models" / model / f"modeling_{model}.py")


@functools.lru_cache(32)
def _text_of(model: str, name: str) -> str | None:
    """Returns the text of a function of `model`, without importing that model."""
    for definition in _definitions(path_of(model)).values():
        if definition.name == name:
            return definition.text
    return None


@functools.lru_cache(128)
def _definitions(path: str) -> dict[int, Definition]:
    """Returns the functions of a file by their first line."""
    return {line: _describe(name, node) for line, name, node in functions_in(path)}


def functions_in(path: str) -> Iterator[tuple[int, str, ast.FunctionDef]]:
    """Yields each function of a file with its first line, which may be a decorator's, and name."""
    try:
        tree = ast.parse(Path(path).read_bytes())
    except OSError:
        return
    for parent in ast.walk(tree):
        prefix = f"{parent.name}." if isinstance(parent, ast.ClassDef) else ""
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.FunctionDef):
                line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
                yield line, prefix + node.name, node


def _describe(name: str, function: ast.FunctionDef) -> Definition:
    body = function.body[1:] if ast.get_docstring(function) else function.body
    parameters = [parameter.arg for parameter in function.args.args]
    references = set()
    strings = set()
    for statement in body:
        for node in ast.walk(statement):
            if reference := _dotted_name(node):
                references.add(reference)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                strings.add(node.value)
    text = "\n".join([*parameters, *map(ast.dump, body)])
    return Definition(name, text, frozenset(references), frozenset(strings))


def _dotted_name(node: ast.AST) -> tuple[str, ...]:
    """Returns ("a", "b") for the expression `a.b`, and () for anything but a dotted name."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (parent := _dotted_name(node.value)):
        return (*parent, node.attr)
    return ()
