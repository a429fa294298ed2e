"""Gives native code plain tensors in the place of those that have no memory of their own.

    my_extension.kernel(x)      # reads the memory directly, without an operator
    my_triton_kernel[grid](x)   # likewise, and any number of times while Triton tunes it

Inside a model's call, `x` may be sharded. After the call, it may be a lazy output. Such functions
are wrapped when they are loaded, before the script can keep an alias of them.
"""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable
from types import BuiltinFunctionType, ModuleType
from typing import Any

from seqsync import _patches

Function = Callable[..., Any]

# pybind11 writes the C++ types of the arguments into each docstring.
_TENSOR_TYPES = "torch.Tensor", "at::Tensor"

TRITON = "a Triton kernel"  # its name in messages

# It gets a function's name, the function and its arguments. See _sharded/interop/native.py.
run_on_plain_tensors: Function | None = None

# Only SEQSYNC_SPLIT=single sets these; see `follow_functions`.
original_apply: Any = None
apply_function: Function | None = None  # It gets the class and the arguments.
first_kernels: set[str] = set()  # that PyTorch has registered itself


def follow_functions(torch: ModuleType) -> None:
    """Patches `Function.apply` before a library or the script can keep an alias of it."""
    global original_apply
    original_apply = vars(torch.autograd.Function)["apply"]

    def apply(cls: type, /, *args: Any, **kwargs: Any) -> Any:
        if apply_function:
            return apply_function(cls, *args, **kwargs)
        return original_apply.__get__(None, cls)(*args, **kwargs)

    _patches.function_apply.replace(classmethod(apply))
    first_kernels.update(_patches.registered_kernels())


def install(torch: ModuleType) -> None:
    """Wraps `to_dlpack`, Triton's launches, and each C++ extension that is loaded from now on."""
    _patches.to_dlpack.replace(_wrapped(torch.to_dlpack))
    _patches.extension_loader.wrap(_load)
    _patches.triton_launches.wrap(_launcher)
    _patches.graph_substitution.wrap(_substitute)


def call(name: str, function: Function, /, *args: Any, **kwargs: Any) -> Any:
    if run_on_plain_tensors is None:
        return function(*args, **kwargs)
    return run_on_plain_tensors(name, function, args, kwargs)


def _launcher(original: Function, kernel: object, grid: object) -> Function:
    return functools.partial(call, TRITON, original(kernel, grid))


def _substitute(substitute: Function, original_fn: Function, **options: Any) -> Any:
    """Registers a replacement for the native function itself, since Dynamo takes no wrapper."""
    native = original_fn.args[1] if isinstance(original_fn, _Unbound) else original_fn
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
    return functools.update_wrapper(_Unbound(call, function.__name__, function), function)


class _Unbound(functools.partial[Any]):
    def __get__(self, instance: object, owner: object = None) -> _Unbound:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles it by name, so that a saved model loads without seqsync."""
        _, native = self.args
        return pkgutil.resolve_name, (f"{native.__module__}:{native.__name__}",)

    def __deepcopy__(self, memo: object) -> _Unbound:
        return self
