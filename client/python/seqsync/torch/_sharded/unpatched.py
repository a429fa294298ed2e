"""Finds PyTorch's own function when a script has replaced it with a wrapper.

    original = F.silu
    F.silu = lambda x: 2 * original(x)

`original(x)` looks up its own name to tell `__torch_function__` what was called, and so passes the
wrapper. That is running already. Calling it again would apply it twice.
"""

from __future__ import annotations

import functools
import sys
from types import CodeType, FrameType, FunctionType
from typing import cast

from torch import Tensor
from torch.overrides import handle_torch_function

from seqsync.torch._sharded.operators import Function


def may_be_patch(func: object) -> bool:
    """Whether the code of `func` is from outside PyTorch, whatever `functools.wraps` has copied."""
    if isinstance(func, FunctionType):
        homes = func.__globals__.get("__name__"), func.__module__
        return not all(map(_is_torch, homes))
    home = type(func).__module__
    return home != "builtins" and not _is_torch(home)


def original_of(func: Function) -> Function:
    """Returns the function that has passed `func` to `__torch_function__`."""
    caller = _python_caller()
    if caller is None:  # a method in C++, which only the base class of `Tensor` still has
        for name, value in vars(Tensor).items():
            if value is func:
                return cast(Function, getattr(Tensor.__base__, name, func))
        return func
    module = caller.f_globals.get("__name__", "")
    return _function_of(caller.f_code, module) if _is_torch(module) else func


def _python_caller() -> FrameType | None:
    """Returns the frame that has called `handle_torch_function`, if the operator came that way."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_code.co_name != "__torch_function__":
        frame = frame.f_back
    handler = frame.f_back if frame else None
    if handler and handler.f_code is handle_torch_function.__code__:
        return handler.f_back
    return None


@functools.lru_cache(256)
def _function_of(code: CodeType, module: str) -> Function:
    """Rebuilds the function, since the script may have replaced it before seqsync was imported."""
    return FunctionType(code, vars(sys.modules[module]))


def _is_torch(module: object) -> bool:
    package, _, _ = str(module).partition(".")
    return package == "torch"
