"""Tells from its source whether a custom function only copies tensors and calls its first argument.

Such a function gets shards (see unknown.py). Any other could hand them to a thread or an extension,
or read them on one rank, and so gets gathered tensors. Both routes give the numbers of one process.

This is a guess by names. No exact test exists, since the route is chosen before `backward` has run.
A wrong "no" costs a gather, with a warning. stored.py catches a wrong "yes": any use but a copy
gathers the tensor and warns, and an extension, an assignment to `.data` or a read by a thread of
the function raises. It cannot serve a read on one rank alone, whose gather the others do not join.
"""

from __future__ import annotations

import ast
import functools
import inspect
from types import FunctionType

from torch.autograd import Function

_COPIES = """
    clone contiguous copy_ cpu cuda detach empty_like pin_memory record_stream to
    bfloat16 float half"""
_AUTOGRAD = """
    autocast backward enable_grad no_grad requires_grad_ save_for_backward set_grad_enabled"""
_QUESTIONS = "getattr hasattr is_floating_point is_tensor isinstance len local_part numel size"
_CONTAINERS = "append enumerate extend list range tuple zip"
_HARMLESS = frozenset(f"{_COPIES} {_AUTOGRAD} {_QUESTIONS} {_CONTAINERS}".split())
_DEPTH_MAX = 3  # of the helpers that are read too

# Their helpers only restore random states and the routing of experts.
_KNOWN = (
    "unsloth_zoo.gradient_checkpointing.Unsloth_Offloaded_Gradient_Checkpointer",
    "unsloth_zoo.gradient_checkpointing.Unsloth_Gradient_Checkpointer",
)


@functools.lru_cache(256)
def only_copies(cls: type[Function]) -> bool:
    if f"{cls.__module__}.{cls.__qualname__}" in _KNOWN:
        return True
    methods = [inspect.unwrap(cls.forward), inspect.unwrap(cls.backward)]
    bodies = _names_of_body(methods[0])
    return all(_is_harmless(method, bodies, _DEPTH_MAX) for method in methods)


def _names_of_body(forward: object) -> set[str]:
    """Returns the parameter after `ctx`, and the attributes in which `forward` keeps it."""
    if not isinstance(forward, FunctionType):
        return set()
    parameter = forward.__code__.co_varnames[1:2]
    names = set(parameter)
    for node in _nodes(forward):
        if isinstance(node, ast.Assign):
            for target, value in _assignments(node):
                if isinstance(value, ast.Name) and value.id in parameter:
                    names.add(_last_name(target))
    return names - {""}


def _assignments(node: ast.Assign) -> list[tuple[ast.expr, ast.expr]]:
    target = node.targets[0]
    if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
        return list(zip(target.elts, node.value.elts, strict=False))
    return [(target, node.value)]


def _is_harmless(function: object, bodies: set[str], depth: int) -> bool:
    if not isinstance(function, FunctionType):  # such as `Tensor.float`
        return inspect.isroutine(function) and getattr(function, "__name__", "") in _HARMLESS
    nodes = _nodes(function)
    if not nodes or not depth:
        return False
    variables = inspect.getclosurevars(function)
    helpers = {**variables.globals, **variables.nonlocals}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr == "data":
            if isinstance(node.ctx, ast.Store):
                return False
        elif isinstance(node, ast.Call) and _last_name(node.func) not in bodies:
            if not _is_harmless_call(node.func, helpers, depth):
                return False
    return True


def _is_harmless_call(callee: ast.expr, variables: dict[str, object], depth: int) -> bool:
    """A name such as `append` says nothing if the script has defined that function itself."""
    function = _look_up(callee, variables)
    if _last_name(callee) in _HARMLESS:
        package, _, _ = (getattr(function, "__module__", None) or "builtins").partition(".")
        if package in ("builtins", "seqsync", "torch"):
            return True
    elif not isinstance(callee, ast.Name):
        return False
    return _is_harmless(function, set(), depth - 1)


def _look_up(node: ast.expr, variables: dict[str, object]) -> object:
    """Returns the value of `offloader.append`, or None if it does not begin with a variable."""
    if isinstance(node, ast.Attribute):
        value = inspect.getattr_static(_look_up(node.value, variables), node.attr, None)
        return getattr(value, "__func__", value)
    return variables.get(node.id) if isinstance(node, ast.Name) else None


def _last_name(node: ast.expr) -> str:
    """Returns "backward" for `torch.autograd.backward`, and "" for what has no name."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _nodes(function: FunctionType) -> list[ast.AST]:
    """Returns the syntax of the function without its decorators, or nothing if it has no source."""
    code = function.__code__
    try:
        lines, _ = inspect.findsource(code)
        tree = ast.parse("".join(lines))
    except (OSError, SyntaxError):
        return []
    statements: list[ast.AST] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda) and node.lineno == code.co_firstlineno:
            statements.append(node.body)
        elif isinstance(node, ast.FunctionDef) and node.name == code.co_name:
            first, *_ = *node.decorator_list, node
            if first.lineno == code.co_firstlineno:
                statements.extend(node.body)
    return [inner for statement in statements for inner in ast.walk(statement)]
