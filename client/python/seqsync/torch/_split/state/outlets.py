"""Recognizes the values through which a model's code could act outside its process, unseen.

    cv2.imwrite(path, frame)        # a library with native code
    self.database.execute(query)    # an object of such a library, or the script's logger
    system(command)                 # after `from os import system`, which goes around a patch
    self.writers[0].write(frame)    # a list, a set or a partial function that holds such a value

Nothing shows what native code does. So a turn with helpers stops before it uses any, except that
of PyTorch, of its extensions and of the libraries for arithmetic. turns/writes.py does that.
"""

from __future__ import annotations

import functools
import itertools
import sys
import types
from collections import deque
from collections.abc import Iterator
from importlib import machinery
from typing import Any

from seqsync import _extensions, _packages, _patches
from seqsync._script_files import is_of_library
from seqsync.torch._core.containers import SCALARS

# The objects of these libraries load data, train or log. No call of a model needs them.
_OF_PROCESS = (
    *("torch.optim.", "torch.utils.data.", "torch.utils.tensorboard.", "accelerate.accelerator."),
    *("transformers.trainer.", "lightning.pytorch.trainer.", "pytorch_lightning.trainer."),
    *("datasets.", "tokenizers.", "tqdm.", "wandb."),
    *("multiprocessing.", "subprocess.", "tempfile."),
)
_ARITHMETIC = {"torch", "seqsync", "numpy", "scipy", "numba", "triton", "cupy", "cuda", "nvtx"}
# These act outside the process, although they are standard or have no native code of their own.
_ACTING = {"ctypes", "dbm", "fcntl", "mmap", "sqlite3", "syslog", "cffi_backend", "wandb"}
_NATIVE_FILES = tuple(machinery.EXTENSION_SUFFIXES)
_CONTAINERS = list, tuple, set, frozenset, deque  # The entries of a dict are guarded one by one.
_HOLDERS = functools.partial, *_CONTAINERS
_ITEMS_MAX = 1024  # that are read in one holder, with those inside it
_PATCHED = frozenset(x.name for x in _patches.outside_effects.targets if x.module == "os")


def is_of_process(kind: type) -> bool:
    """Returns whether the objects of `kind` stay in the script's process."""
    homes = (f"{x.__module__}." for x in kind.__mro__ if is_of_library(x.__module__))
    return any(home.startswith(_OF_PROCESS) for home in homes)


def is_code(x: object) -> bool:
    return issubclass(type(x), types.ModuleType | types.FunctionType | types.BuiltinFunctionType)


def is_outlet(x: Any) -> bool:
    kind = type(x)
    if issubclass(kind, _HOLDERS):
        return _holds_outlet(x)
    if issubclass(kind, types.ModuleType):
        return is_unknown_library(str(vars(x).get("__name__")))
    if kind is types.BuiltinFunctionType:
        home = getattr(x.__self__, "__name__", None) if x.__module__ is None else x.__module__
        is_of_os = home == "posix" and x.__name__ in _PATCHED
        return is_of_os or is_unknown_library(str(home or type(x.__self__).__module__))
    if kind is types.FunctionType or issubclass(kind, type):
        return is_unknown_library(str(x.__module__))
    owner: type = type(x.__self__) if kind is types.MethodType else kind
    return _is_outlet_class(owner)


def _holds_outlet(holder: object) -> bool:
    found = [holder]
    for x in found:  # It grows meanwhile.
        if issubclass(type(x), _HOLDERS):
            found += itertools.islice(_items_of(x), max(_ITEMS_MAX - len(found), 0))
        elif type(x) not in SCALARS and is_outlet(x):
            return True
    return False


def _items_of(holder: Any) -> Iterator[object]:
    """The container's iterator is made at its first use, so no other thread can come in between."""
    if isinstance(holder, functools.partial):
        return itertools.chain([holder.func], holder.args, holder.keywords.values())
    base = next(x for x in _CONTAINERS if isinstance(holder, x))  # A subclass may compute items.
    return itertools.chain.from_iterable(map(base.__iter__, [holder]))


@functools.lru_cache(maxsize=1024)
def _is_outlet_class(kind: type) -> bool:
    return is_of_process(kind) or any(is_unknown_library(str(x.__module__)) for x in kind.__mro__)


def is_kernel_call(x: object, user: str) -> bool:
    """Returns whether the Python module `user` reaches its kernels through `x`, with ctypes.

    bitsandbytes does that. Like any library that is built on PyTorch, it runs in each process.
    """
    home = x.__name__ if isinstance(x, types.ModuleType) else type(x).__module__
    package = _packages.package_of(user)
    is_installed = is_of_library(package) and package not in sys.stdlib_module_names
    return home == "ctypes" and is_installed and not is_unknown_library(package)


def is_unknown_library(module_name: str) -> bool:
    return _has_unknown_native_code(_packages.package_of(module_name))


@functools.lru_cache(maxsize=1024)
def _has_unknown_native_code(package: str) -> bool:
    if package.lstrip("_") in _ACTING:
        return True
    if package in _ARITHMETIC or package in sys.stdlib_module_names or not is_of_library(package):
        return False
    modules = [x for name, x in sys.modules.copy().items() if _packages.package_of(name) == package]
    tables = [vars(x) for x in modules if isinstance(x, types.ModuleType)]
    if any("torch" in x or _extensions.has_kernels(x) for x in tables):
        return False
    return any(map(_has_native_code, tables))


def _has_native_code(variables: dict[str, Any]) -> bool:
    """Looks at those of one module, which may also load its code with ctypes or cffi."""
    if str(variables.get("__file__")).endswith(_NATIVE_FILES):
        return True
    return any(type(x).__name__ in ("CDLL", "FFI") for x in list(variables.values()))
