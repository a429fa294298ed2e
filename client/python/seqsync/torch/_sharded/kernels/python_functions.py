"""Dispatches a kernel that is a Python function as one operator, so that it finds its entry.

    out = sageattn(q, k, v)  # `q` is sharded

Such a function passes its tensors straight to Triton or to an extension, and no rule would see it.
"""

from __future__ import annotations

import functools
import inspect
import re
import sys
import weakref
from collections.abc import Callable
from types import FunctionType, ModuleType

import torch

from seqsync import _patches
from seqsync._patching import after_import
from seqsync.torch._internals import compat, dynamo_nodes
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.interop import functions
from seqsync.torch._sharded.kernels import table
from seqsync.torch._sharded.operators import Op, Rule
from seqsync.torch._sharded.tensor import Sharded

PACKAGES = "fastvideo_kernel sageattention sageattn3 spas_sage_attn st_attn vsa".split()
# The Hub names a package after the library and a hash, or after the hash alone.
_HUB_PACKAGE = re.compile("sage_attention|(sage_attention_)?[0-9a-f]{8,}")

_Kernel = Callable[..., object]

_originals: weakref.WeakSet[_Kernel] = weakref.WeakSet()


def install() -> None:
    """Intercepts the functions of the table. Calls with plain tensors pass as before."""
    _watch_imports()
    _patch_libraries_once(len(sys.modules))  # the Hub's packages go around the import system


@functools.cache
def _watch_imports() -> None:
    """A model may import its kernel in `forward`."""
    for package in PACKAGES:
        after_import(package, lambda module: _patch_libraries())


@functools.lru_cache(1)
def _patch_libraries_once(module_count: int) -> None:
    """Searches again only if the number of modules has changed."""
    _patch_libraries()


def _patch_libraries() -> None:
    for name, module in sys.modules.copy().items():
        package, _, _ = name.partition(".")
        if package in PACKAGES or _HUB_PACKAGE.fullmatch(package):
            _patch_module(name, module)


def _patch_module(module_name: str, module: ModuleType) -> None:
    namespace = getattr(module, "__dict__", {})
    _, _, last_part = module_name.rpartition(".")
    for name, key in table.FUNCTIONS.items():
        owner, _, attribute = name.partition(".")
        if owner != last_part or attribute not in namespace:
            continue
        function = inspect.unwrap(namespace[attribute])
        if type(function) is not FunctionType or function in _originals:
            continue
        # A script may have put its own function there, of which the entry says nothing.
        is_own = function.__globals__ is namespace and function.__name__ == attribute
        if is_own and not function.__closure__:
            _patches.kernel_function(function, functools.partial(intercepting, key=key))


def intercepting(original: _Kernel, key: str) -> _Kernel:
    _originals.add(original)

    def apply(op: Op) -> object:
        return table.apply_entries(original, table.ENTRIES[key], op)

    @compat.uncompiled
    def by_rule(args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        if Sharded.leader and not running.is_agreed:
            return Sharded.leader.run_kernel(intercepting, original, key, original, args, kwargs)
        return functions.run_by_rule(original, args, kwargs, Rule(apply, "own"))

    def intercept(*args: object, **kwargs: object) -> object:
        if torch.compiler.is_dynamo_compiling():  # see compiled/special_calls.py
            return original(*args, **kwargs)
        if not functions.has_sharded((args, kwargs)):
            return original(*args, **kwargs)
        return by_rule(args, kwargs)

    intercept.__name__ = original.__name__
    dynamo_nodes.trace_as_operator(intercept)
    return intercept
