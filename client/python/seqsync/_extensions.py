"""Gives native code plain tensors in the place of outputs that have no memory yet.

    states = model(x).hidden_states     # lazy tensors
    my_extension.kernel(states[3])      # reads the memory directly, without an operator

Such functions are wrapped when they are loaded, before the script can keep an alias of them.
"""

from __future__ import annotations

import functools
import pkgutil
import sys
from collections.abc import Callable
from importlib.machinery import ExtensionFileLoader
from types import BuiltinFunctionType, ModuleType
from typing import Any

from seqsync import _patches

Function = Callable[..., Any]

# pybind11 writes the C++ types of the arguments into each docstring.
_TENSOR_TYPES = "torch.Tensor", "at::Tensor"

# It gets a function with its arguments. lazy.py sets it before it makes the first lazy tensor.
run_on_plain_tensors: Function | None = None


def install(torch: ModuleType) -> None:
    """Wraps `to_dlpack`, and the functions of each C++ extension that is loaded from now on."""
    for module in torch, sys.modules["torch.utils.dlpack"]:
        vars(module)["to_dlpack"] = _wrapped(module.to_dlpack)
    _patches.framework_methods(ExtensionFileLoader, {"exec_module": _load})
    if hasattr(torch.compiler, "substitute_in_graph"):
        _patches.framework_methods(torch.compiler, {"substitute_in_graph": _substitute})


def call(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    if run_on_plain_tensors is None:
        return function(*args, **kwargs)
    return run_on_plain_tensors(function, args, kwargs)


def _substitute(substitute: Function, original_fn: Function, **options: Any) -> Any:
    """Registers a replacement for the native function itself, since Dynamo takes no wrapper."""
    native = original_fn.args[0] if isinstance(original_fn, _Unbound) else original_fn
    return substitute(native, **options)


def _load(original: Function, loader: object, module: ModuleType) -> None:
    original(loader, module)
    if isinstance(module, ModuleType):
        _wrap_module(module)


def _wrap_module(module: ModuleType) -> None:
    for name, value in vars(module).copy().items():
        kind = type(value)
        if kind is BuiltinFunctionType and _takes_tensors(value):
            setattr(module, name, _wrapped(value))
        elif kind is ModuleType and value.__name__ == f"{module.__name__}.{name}":
            _wrap_module(value)
        elif kind.__name__ == "pybind11_type":
            _wrap_class(value)


def _wrap_class(cls: type) -> None:
    for name, method in vars(cls).copy().items():
        function = getattr(method, "__func__", None)
        if type(function) is BuiltinFunctionType and _takes_tensors(function):
            setattr(cls, name, type(method)(_wrapped(function)))


def _takes_tensors(function: Function) -> bool:
    return any(name in (function.__doc__ or "") for name in _TENSOR_TYPES)


def _wrapped(function: Function) -> Function:
    """Returns a wrapper that, like a native function, is no method as an attribute of a class."""
    return functools.update_wrapper(_Unbound(call, function), function)


class _Unbound(functools.partial[Any]):
    def __get__(self, instance: object, owner: object = None) -> _Unbound:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles it by name, so that a saved model loads without seqsync."""
        (native,) = self.args
        return pkgutil.resolve_name, (f"{native.__module__}:{native.__name__}",)

    def __deepcopy__(self, memo: object) -> _Unbound:
        return self
