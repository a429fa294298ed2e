"""Reads the definitions of library functions from their source files."""

from __future__ import annotations

import ast
import functools
from pathlib import Path
from types import FunctionType
from typing import NamedTuple

import transformers


class Definition(NamedTuple):
    name: str  # with that of its class, if it is a method
    text: str  # equal for copies that differ only in comments and annotations
    references: frozenset[tuple[str, ...]]  # such as ("nn", "functional", "softmax")
    strings: frozenset[str]


def home(function: object) -> str:
    """The Python module whose file defines `function`, or "".

    `functools.wraps` copies `__module__`, but neither the globals nor the file name.
    """
    if not isinstance(function, FunctionType):
        return ""
    path = function.__code__.co_filename
    if path != function.__globals__.get("__file__") and not path.startswith("<frozen "):
        return ""
    return str(function.__globals__.get("__name__"))


def undecorated(function: object) -> object:
    """`function` without the decorators that transformers has put on it."""
    while home(function).startswith("transformers.utils.") and hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    return function


def definition_of(function: object) -> Definition | None:
    if not isinstance(function, FunctionType):
        return None
    return _definitions(function.__code__.co_filename).get(function.__code__.co_firstlineno)


def is_copy(function: object, model: str, name: str) -> bool:
    """Whether transformers defines `function` with the same source as `name` of `model`."""
    function = undecorated(function)
    if not home(function).startswith("transformers.models."):
        return False
    definition = definition_of(function)
    return definition is not None and definition.text == _text_of(model, name)


@functools.lru_cache(32)
def _text_of(model: str, name: str) -> str | None:
    path = Path(transformers.__file__).parent / "models" / model / f"modeling_{model}.py"
    return next((each.text for each in _definitions(str(path)).values() if each.name == name), None)


@functools.lru_cache(128)
def _definitions(path: str) -> dict[int, Definition]:
    """The functions of a file, by their first line."""
    try:
        tree = ast.parse(Path(path).read_bytes())
    except OSError:
        return {}
    found = {}
    for parent in ast.walk(tree):
        prefix = f"{parent.name}." if isinstance(parent, ast.ClassDef) else ""
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.FunctionDef):
                line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
                found[line] = _describe(prefix + node.name, node)
    return found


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
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (parent := _dotted_name(node.value)):
        return (*parent, node.attr)
    return ()
