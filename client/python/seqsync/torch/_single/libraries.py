"""Lets the helpers import a kernel or a class of a library, if they then have the script's code.

A helper never imports a file of the script, whose top-level code may do anything, and must do it
only once. So the answer depends on where a file is, and not on its name: many scripts have a folder
`kernels` of their own.

The script may also have patched a library. So the ranks compare the functions that a kernel can
reach by name, and the helpers get the flags and numbers that those read from global variables.
They also get the lists of names in the library's global objects, such as its disabled backends.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import inspect
import json
import os
import pkgutil
import sys
from collections.abc import Iterator, Mapping
from importlib import metadata
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import torch

from seqsync import _packages
from seqsync._launching.helpers import START_SECONDS
from seqsync.torch._internals import compat
from seqsync.torch._sharded.kernels import python_functions, table
from seqsync.torch._single import messages
from seqsync.torch._single.process import UnsendableError, process

_FUNCTIONS_MAX = 256  # that are compared for one kernel
_SCALARS = bool, int, float, str
_METHODS = "forward backward setup_context __torch_function__ __torch_dispatch__".split()


class Reference(NamedTuple):
    """Tells a helper where it finds a function, a class or an operator."""

    module: str
    name: str  # in that module, or in `torch.ops`
    is_operator: bool
    package_file: str  # of the outermost package

    def resolve(self) -> Any:
        _import_package(_packages.package_of(self.module), self.package_file)
        importlib.import_module(self.module)
        if self.is_operator:
            return pkgutil.resolve_name(f"torch:ops.{self.name}")
        return pkgutil.resolve_name(f"{self.module}:{self.name}")


class _Variable(NamedTuple):
    namespace: Mapping[str, Any]
    name: str
    value: Any
    owner: str = ""  # the path of the object whose attribute it is, unless that is a module


class _Comparison(NamedTuple):
    helpers: object
    variables: list[_Variable]  # as they were then
    refusal: str

    @property
    def is_current(self) -> bool:
        is_same = all(x.namespace.get(x.name) is x.value for x in self.variables)
        return is_same and self.helpers is process.helpers


_comparisons: dict[Reference, _Comparison] = {}


def reduce(x: Any) -> tuple[Any, ...]:
    """Returns how a helper gets its own `x`, or raises `UnsendableError`."""
    reference = _reference_to(x)
    known = _comparisons.get(reference)
    if known is None or not known.is_current:
        variables = list(_reach(reference.resolve(), reference.module))
        described = _describe(variables), _scalars(variables)
        refusals = messages.ask(START_SECONDS, _compare, reference, *described)
        known = _comparisons[reference] = _Comparison(process.helpers, variables, max(refusals))
    if known.refusal:
        raise UnsendableError(known.refusal)
    return _resolved, (reference,)


@functools.cache
def _resolved(reference: Reference) -> Any:
    return reference.resolve()


def _reference_to(x: Any) -> Reference:
    is_operator = compat.is_operator(x)
    module = compat.home_of_operator(x) if is_operator else str(getattr(x, "__module__", ""))
    name = str(x) if is_operator else str(getattr(x, "__qualname__", ""))
    if isinstance(x, functools.partial):  # a native function; see _extensions.py
        name = str(getattr(x, "__name__", ""))
    package = _packages.package_of(module)
    file = getattr(sys.modules.get(package), "__file__", None)
    if not (file and _is_library(package, file)):
        raise UnsendableError("helpers run no code from the script's own files")
    reference = Reference(module, name, is_operator, file)
    try:
        is_found = inspect.unwrap(reference.resolve()) is inspect.unwrap(x)
    except (AttributeError, ImportError, ValueError):
        is_found = False
    if not is_found:
        raise UnsendableError(f"helpers cannot import {name} from {module}")
    return reference


@functools.lru_cache(1024)
def _is_library(package: str, file: str) -> bool:
    """Only a known library counts if pip has put it elsewhere, as with `--editable`."""
    if package == "__main__":
        return False
    if _packages.is_installed(file) or table.is_from_hub(package):
        return True
    is_known = table.is_in_library(package) or package in python_functions.PACKAGES
    is_known |= package in _packages.KNOWN_FUNCTIONS or package in ("xformers", "mslk")
    return is_known and any(map(Path(file).is_relative_to, _folders_of(package)))


def _folders_of(package: str) -> Iterator[str]:
    for name in metadata.packages_distributions().get(package, [package]):
        for distribution in metadata.distributions(name=name):
            yield str(distribution.locate_file(package))
            origin = json.loads(distribution.read_text("direct_url.json") or "{}")
            if origin.get("dir_info", {}).get("editable"):
                yield origin["url"].removeprefix("file://")


def _import_package(package: str, file: str) -> None:
    """The script may have changed its search path, and the Hub's packages are on none."""
    if package in sys.modules:
        return
    folder = os.path.dirname(file)
    root = os.path.dirname(folder) if os.path.basename(file) == "__init__.py" else folder
    if table.is_from_hub(package):
        spec = importlib.util.spec_from_file_location(package, file)
        assert spec and spec.loader
        sys.modules[package] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[package])
    elif root not in sys.path:
        sys.path.append(root)


def _reach(x: Any, module: str) -> Iterator[_Variable]:
    """Yields the functions and scalars that `x` and the functions of its package can name."""
    pending = [compat.function_of_operator(x) if compat.is_operator(x) else x]
    if isinstance(x, type):
        methods = [_Variable(vars(x), name, vars(x)[name]) for name in _METHODS if name in vars(x)]
        yield from methods
        pending = [method.value for method in methods]
    package = _packages.package_of(module)
    seen: set[FunctionType] = set()
    for each in pending:
        function = _function_of(each)
        if function is None or function in seen or len(seen) == _FUNCTIONS_MAX:
            continue
        seen.add(function)
        if _packages.package_of(str(function.__globals__.get("__name__"))) == package:
            variables = list(_variables_of(function, package))
            yield from variables
            pending += [variable.value for variable in variables]


def _variables_of(function: FunctionType, package: str) -> Iterator[_Variable]:
    """It follows one attribute of a module, as in `F.silu`."""
    names = function.__code__.co_names
    values = (function.__globals__.get(name) for name in names)
    modules = [x for x in values if type(x) is ModuleType and x is not torch]
    for namespace in function.__globals__, *map(vars, modules):
        for name in names:
            value = namespace.get(name)
            if type(value) in _SCALARS or _function_of(value):
                yield _Variable(namespace, name, value)
            elif _packages.package_of(type(value).__module__) == package:
                yield from _lists_of_names(value, f"{namespace['__name__']}:{name}")


def _lists_of_names(owner: object, path: str) -> Iterator[_Variable]:
    attributes = getattr(owner, "__dict__", {})
    for name, value in attributes.items():
        if type(value) in (list, set) and all(type(x) is str for x in value):
            yield _Variable(attributes, name, value, path)


def _function_of(value: Any) -> FunctionType | None:
    """Looks through methods and through the wrappers of PyTorch and seqsync, but no patch."""
    value = value.__func__ if isinstance(value, staticmethod | classmethod) else value
    while type(value) is FunctionType and hasattr(value, "__wrapped__"):
        is_intercepted = "seqsync_wrapper" in (value.__kwdefaults__ or ())
        home = _packages.package_of(str(value.__globals__.get("__name__")))
        if not (is_intercepted or home in ("seqsync", "torch")):
            break
        value = value.__wrapped__
    return value if type(value) is FunctionType else None


def _describe(variables: list[_Variable]) -> dict[tuple[str, str], tuple[str, int]]:
    """Returns the place of each function's source."""
    return {
        (str(space.get("__name__")), name): (
            os.path.realpath(function.__code__.co_filename),
            function.__code__.co_firstlineno,
        )
        for space, name, value, _ in variables
        if (function := _function_of(value))
    }


def _scalars(variables: list[_Variable]) -> list[tuple[str, str, Any]]:
    scalars = (x for x in variables if type(x.value) in _SCALARS or x.owner)
    scalars = (x for x in scalars if not x.name.startswith("__"))
    return [(x.owner or f"{x.namespace.get('__name__')}:", x.name, x.value) for x in scalars]


def _compare(reference: Reference, functions: Any, scalars: list[tuple[str, str, Any]]) -> str:
    """Runs in a helper. Returns why it cannot run the script's kernel, or an empty text."""
    try:
        own = _describe(list(_reach(_resolved(reference), reference.module)))
    except Exception as error:  # A library may raise anything as it is imported.
        return f"helpers cannot import {reference.module} ({type(error).__name__}: {error})"
    if other := sorted({name for (_, name), _ in own.items() ^ functions.items()}):
        return f"the script has replaced {other[0]}, which {reference.name} calls"
    for path, name, value in scalars:
        if path.partition(":")[0] in sys.modules:
            vars(pkgutil.resolve_name(path))[name] = value
    return ""
