"""Tells whether a function of transformers has a source for which a shortcut is right.

An editable install or a fork may have changed any function, so the installed files prove nothing.
released_sources.py has a digest of each function in each supported release. transformers copies
code between its models instead of sharing it, and a shortcut serves all copies:

    is_copy(MistralMLP.forward, "llama", "LlamaMLP.forward")    # True

A function whose source is unknown or missing runs itself, under the ordinary rules. script_code.py
follows the global names in a source. It is trusted that a file has the code that Python has loaded.
"""

from __future__ import annotations

import ast
import functools
import hashlib
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType
from typing import NamedTuple

from seqsync.errors import warn
from seqsync.torch._models.transformers.released_sources import DIGESTS

POSITIONS = "position_ids", "cache_position"
_LABELS = {digest: label for label, digests in DIGESTS.items() for digest in digests.split()}


class Definition(NamedTuple):
    """What the source of a function says."""

    name: str  # with that of its class, if it is a method
    digest: str  # equal for copies that differ only in comments, annotations and decorators
    references: frozenset[tuple[str, ...]]  # such as ("nn", "functional", "softmax")
    strings: frozenset[str]  # its string literals
    counts_positions_up: bool  # It assigns `POSITIONS`, and only consecutive numbers.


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


def label_of(digest: str) -> str | None:
    """Returns the key under which released_sources.py has `digest`, if a release has it."""
    return _LABELS.get(digest)


def is_released(function: FunctionType) -> bool:
    """Returns whether a supported release has `function`. If not, it warns once."""
    definition = definition_of(function)
    if definition is not None and definition.digest in _LABELS:
        return True
    code = function.__code__
    name = definition.name if definition else code.co_name
    warn(
        f"{name} at {code.co_filename}:{code.co_firstlineno} differs from the releases of "
        "transformers that this seqsync knows, so it runs without seqsync's shortcut; that may "
        "need more time and memory; if you have not edited it, upgrade seqsync",
        key=("unknown source", code.co_filename, name),
    )
    return False


def is_copy(function: object, model: str, name: str) -> bool:
    """Returns whether `function` has the source of `name` of `model`, as in some release."""
    function = undecorated(function)
    if not isinstance(function, FunctionType):
        return False
    definition = definition_of(function) if is_of_model(function) else None
    if definition is None:
        return False
    is_namesake = definition.name.lower().endswith(name.lower().removeprefix(model))
    if is_namesake and not is_released(function):
        return False
    return label_of(definition.digest) == f"{model} {name}"


def is_of_model(function: object) -> bool:
    return home(function).startswith("transformers.models.")


@functools.lru_cache(1024)
def defines(path: str, name: str) -> bool:
    """Returns whether a file defines a function `name` outside its classes."""
    return any(definition.name == name for definition in _definitions(path).values())


@functools.lru_cache(128)
def _definitions(path: str) -> dict[int, Definition]:
    """Returns the functions of a file by their first line."""
    return {line: describe(name, node) for line, name, node in functions_in(path)}


def functions_in(path: str) -> Iterator[tuple[int, str, ast.FunctionDef]]:
    """Yields each function of a file with its first line, which may be a decorator's, and name."""
    try:
        tree = ast.parse(Path(path).read_bytes())
    except OSError:
        return
    yield from functions_of(tree)


def functions_of(tree: ast.AST) -> Iterator[tuple[int, str, ast.FunctionDef]]:
    for parent in ast.walk(tree):
        prefix = f"{parent.name}." if isinstance(parent, ast.ClassDef) else ""
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.FunctionDef):
                line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
                yield line, prefix + node.name, node


def body_of(function: ast.FunctionDef) -> list[ast.stmt]:
    return function.body[1:] if ast.get_docstring(function) else function.body


def describe(name: str, function: ast.FunctionDef) -> Definition:
    body = body_of(function)
    references = set()
    strings = set()
    for statement in body:
        for node in ast.walk(statement):
            if reference := _dotted_name(node):
                references.add(reference)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                strings.add(node.value)
    digest = digest_of([function.name, function.args, body])
    return Definition(
        name, digest, frozenset(references), frozenset(strings), _counts_positions_up(function)
    )


def _counts_positions_up(function: ast.FunctionDef) -> bool:
    """Returns whether each statement that may change the positions gives them a range."""
    nodes = list(ast.walk(function))
    stores = [x for x in nodes if isinstance(getattr(x, "ctx", None), ast.Store)]
    changes = [x for x in stores if _is_positions(x.value if isinstance(x, ast.Subscript) else x)]
    assigned = (x for x in nodes if isinstance(x, ast.Assign) and _is_positions(x.targets[0]))
    return 0 < len(changes) == sum(_is_range(x.value) for x in assigned)


def _is_positions(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id in POSITIONS


def _is_range(node: ast.expr) -> bool:
    """Returns True for expressions like `(torch.arange(tokens) + seen).unsqueeze(0)`."""
    match node:
        case ast.BinOp(left, ast.Add(), ast.Name() | ast.Constant()):
            return _is_range(left)
        case ast.Call(ast.Attribute(value, "unsqueeze" | "expand")):
            return _is_range(value)
        case ast.Call(ast.Attribute(_, "arange"), arguments, keywords):
            return len(arguments) <= 2 and all(x.arg != "step" for x in keywords)
    return _is_positions(node)


def digest_of(tree: object) -> str:
    """Returns a checksum of a syntax tree, or of a list of these."""
    return hashlib.sha256(_text(tree).encode()).hexdigest()[:10]


def _text(tree: object) -> str:
    """Unlike `ast.dump`, this is equal in all versions of Python, and has no annotations."""
    if isinstance(tree, list):
        return f"[{','.join(map(_text, tree))}]"
    if isinstance(tree, ast.Constant):
        return ascii(tree.value)
    if isinstance(tree, ast.JoinedStr):  # in which Python 3.12 may have empty strings
        return "f" + _text([x for x in tree.values if getattr(x, "value", None) != ""])
    if not isinstance(tree, ast.AST):
        return ascii(tree)
    fields = (
        f"{name}={_text(value)}"
        for name, value in ast.iter_fields(tree)
        if value not in (None, []) and name not in ("annotation", "returns")
    )
    return f"{type(tree).__name__}({','.join(fields)})"


def _dotted_name(node: ast.AST) -> tuple[str, ...]:
    """Returns ("a", "b") for the expression `a.b`, and () for anything but a dotted name."""
    if isinstance(node, ast.Name):
        return (node.id,)
    if isinstance(node, ast.Attribute) and (parent := _dotted_name(node.value)):
        return (*parent, node.attr)
    return ()
