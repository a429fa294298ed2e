"""Finds what the script's process would do to an operator, and a helper's would not.

A patch that calls PyTorch's function needs no care, since it has run before the order. So has a
function mode. But these would run inside the order, on the script's shard only:

    torch.layer_norm = patch                    # which `F.layer_norm` calls
    with QuantizingMode(): ...                  # a dispatch mode
    with saved_tensors_hooks(to_int8, back): ...
    library.impl("gelu", kernel, "CUDA")

Such an operator runs in the script alone.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from types import BuiltinFunctionType, CodeType, FunctionType, MethodDescriptorType
from typing import Any

import torch
from torch import Tensor

from seqsync import _packages
from seqsync.torch._internals import compat
from seqsync.torch._sharded.interop import unpatched

# The hooks on saved tensors of these packages lose no bit.
_EXACT_SAVERS = {*"accelerate axolotl deepspeed seqsync torch torchtune transformers trl".split()}
# Neither does a hook whose code has only these names.
_COPYING = {
    *"clone contiguous copy_ cpu cuda detach empty empty_like pin_memory record_stream to".split(),
    *"device dtype is_cuda isinstance layout nn numel Parameter shape size Tensor torch".split(),
}


def unknown_surroundings() -> str | None:
    """Names what would change any operator, if there is such a thing."""
    if mode := unknown_mode():
        return mode
    if hooks := torch.is_grad_enabled() and compat.saved_tensors_hooks():
        if not all(map(_keeps_values, hooks)):
            return "hooks on saved tensors, which may do more than copy them"
    return None


def unknown_mode() -> str | None:
    """A selective checkpoint changes no value, and does not see the orders."""
    modes = compat.dispatch_modes()
    names = (type(x).__name__ for x in modes if type(x).__module__ != "torch.utils.checkpoint")
    return next((f"the dispatch mode {name}" for name in names), None) if modes else None


def replaced_kernel() -> str | None:
    """Names an operator of PyTorch for which this process has registered a kernel in Python."""
    return next((f"a replaced kernel of {name}" for name in compat.replaced_kernels()), None)


def offloads() -> bool:
    """Returns whether the innermost hooks on saved tensors, if any, are meant to save memory."""
    hooks = compat.saved_tensors_hooks()
    return hooks is not None and not _home(hooks[0]).startswith(("seqsync.", "torch.utils."))


def _home(function: Any) -> str:
    return str(getattr(getattr(function, "func", function), "__module__", None) or "torch")


def _keeps_values(hook: Any) -> bool:
    if isinstance(hook, BuiltinFunctionType | MethodDescriptorType):
        return hook.__name__ in ("append", *_COPYING)
    if _packages.package_of(_home(hook)) in _EXACT_SAVERS:
        return True
    hook = getattr(hook, "__wrapped__", hook)
    return type(hook) is FunctionType and not hook.__defaults__ and _only_copies(hook.__code__)


@functools.lru_cache(256)
def _only_copies(code: CodeType) -> bool:
    """A variable of a closure could be a dtype."""
    return not code.co_freevars and _COPYING.issuperset(code.co_names)


def calls_patch(func: Any) -> bool:
    """Returns whether one of PyTorch's Python functions may call a function of the script."""
    if type(func) is not FunctionType:
        return False
    return any(_is_patch(namespace.get(name)) for namespace, name in _callees(func))


def _is_patch(function: Any) -> bool:
    if function is None or not unpatched.may_be_patch(function):
        return False
    home = getattr(function, "__globals__", {}).get("__name__") or type(function).__module__
    return not home.startswith(("seqsync.", "typing"))


@functools.lru_cache(1024)
def _callees(func: FunctionType) -> list[tuple[Mapping[str, Any], str]]:
    """Returns the places in which `func` and its siblings may look up a function."""
    found: dict[tuple[int, str], Mapping[str, Any]] = {}
    pending = [func]
    for function in pending:
        for name in function.__code__.co_names:
            if callable(getattr(Tensor, name, None)):
                found[id(Tensor), name] = vars(Tensor)
            for namespace in function.__globals__, vars(torch):
                value = namespace.get(name)
                if callable(value) and not isinstance(value, type) and name.islower():
                    found[id(namespace), name] = namespace
                if type(value) is not FunctionType or value in pending:
                    continue
                if value.__globals__ is func.__globals__:
                    pending.append(value)
    return [(namespace, name) for (_, name), namespace in found.items()]
