"""Finds PyTorch's own function when a script has replaced it with a wrapper.

    original = F.silu
    F.silu = lambda x: 2 * original(x)

`original(x)` looks up its own name to tell `__torch_function__` what was called, and so passes the
wrapper. That is running already. Calling it again would apply it twice.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.errors import UnsupportedError
from seqsync.torch._sharded.operators import Function

# The namespaces whose functions look up their own names, as they were when seqsync was imported.
_AT_IMPORT: dict[object, dict[str, Function]] = {
    torch.nn.functional: dict(vars(torch.nn.functional)),
    torch.functional: dict(vars(torch.functional)),
    Tensor: {**vars(Tensor.__base__), **vars(Tensor)},
}
_MAX_WRAPPERS = 4  # around one function


class Replaced(NamedTuple):
    namespace: object
    name: str
    original: Function


def may_be_patch(func: object) -> bool:
    """Whether the code of `func` is from outside PyTorch, whatever `functools.wraps` has copied."""
    if isinstance(func, FunctionType):
        homes = func.__globals__.get("__name__"), func.__module__
        return not all(map(_is_torch, homes))
    home = type(func).__module__
    return home != "builtins" and not _is_torch(home)


def is_replaced_method(name: str) -> bool:
    """Whether a function from outside PyTorch has taken the place of this method of `Tensor`."""
    method = getattr(Tensor, name, None)
    return name in _AT_IMPORT[Tensor] and callable(method) and may_be_patch(method)


def replaced_by(func: Function) -> Replaced | None:
    """Returns the function of PyTorch whose place `func` has taken, if there is one."""
    for namespace, functions in _AT_IMPORT.items():
        for name, value in vars(namespace).items():
            if value is func and name in functions:
                return Replaced(namespace, name, _unwrapped(functions[name], name))
    return None


def _unwrapped(function: Function, name: str) -> Function:
    """Looks inside `function` if the script has patched it even before it imported seqsync."""
    if not may_be_patch(function):
        return function
    wrappers = [function]
    for _ in range(_MAX_WRAPPERS):
        called = [inner for wrapper in wrappers for inner in _callables_in(wrapper)]
        for inner in called:
            if not may_be_patch(inner) and getattr(inner, "__name__", None) == name:
                return inner
        wrappers = list(filter(may_be_patch, called))
    raise UnsupportedError(
        f"the script has replaced PyTorch's {name}, and seqsync cannot find the original; import "
        "seqsync.torch before replacing it"
    )


def _callables_in(wrapper: Function) -> Iterator[Function]:
    values = list(getattr(wrapper, "__dict__", {}).values())
    if isinstance(wrapper, functools.partial):
        values += [wrapper.func, *wrapper.args, *wrapper.keywords.values()]
    elif isinstance(wrapper, FunctionType):
        variables = inspect.getclosurevars(wrapper)
        values += [*variables.nonlocals.values(), *variables.globals.values()]
        values += wrapper.__defaults__ or ()
        values += (wrapper.__kwdefaults__ or {}).values()
    return filter(callable, values)


def _is_torch(module: object) -> bool:
    package, _, _ = str(module).partition(".")
    return package == "torch"
