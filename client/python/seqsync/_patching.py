"""Installs and registers the patches that `_patches.py` lists. It imports no library.

A *target* is written "module:Class.attribute", and a later one may leave out the same module. One
that ends with "?" is missing in some versions. "Class().attribute" belongs to single objects.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NamedTuple, TypeVar, cast

from seqsync.errors import UnsupportedError

Function = Callable[..., Any]
TemporaryPatch = contextlib.AbstractContextManager[None]  # in force inside its `with` block
F = TypeVar("F", bound=Function)

registry: list[Patch] = []


class PatchTarget(NamedTuple):
    module: str
    owner: str  # a class in the module, if it is not the module itself
    name: str
    is_optional: bool

    def find_owner(self) -> Any:
        module = sys.modules[self.module]
        return getattr(module, self.owner, None) if self.owner else module


@dataclasses.dataclass
class Patch:
    """Describes one change to Python or a library.

    Its methods take one replacement for all targets, or one for each. A *wrapper* gets the original
    function and its arguments. `of` is the object to change, if the targets belong to single ones.
    """

    lifetime: str
    text_of_targets: str
    reason: str
    was_installed: bool = False

    def __post_init__(self) -> None:
        registry.append(self)

    @functools.cached_property
    def targets(self) -> list[PatchTarget]:
        found = []
        module = ""
        for word in self.text_of_targets.split():
            named_module, _, path = word.rpartition(":")
            module = named_module or module
            owner, _, name = path.removesuffix("?").rpartition(".")
            found.append(PatchTarget(module, owner, name, path.endswith("?")))
        return found

    def note(self) -> None:
        """Records that this process has the patch, and prints it once for SEQSYNC_LOG=debug."""
        if not self.was_installed and os.environ.get("SEQSYNC_LOG") == "debug":
            text = f"seqsync: patches {self.text_of_targets} ({self.lifetime}): {self.reason}"
            sys.stderr.write(" ".join(text.split()) + "\n")
        self.was_installed = True

    def wrap(self, *wrappers: Function, of: object = None) -> None:
        """Wraps each target for good, once its module has been imported."""
        for target, wrapper in self._pairs(wrappers):
            if of is None:
                after_import(target.module, functools.partial(self._wrap, target, wrapper, None))
            else:
                self._wrap(target, wrapper, of)

    def _wrap(self, target: PatchTarget, wrapper: Function, of: object, *_: object) -> None:
        if (owner := self._owner(target, of)) is not None:
            _set_own(owner, target.name, around(getattr(owner, target.name), wrapper))

    @contextlib.contextmanager
    def wrapped(self, *wrappers: Function, of: object = None) -> Iterator[None]:
        """Wraps the targets for the duration of the block."""
        with contextlib.ExitStack() as stack:
            for target, wrapper in self._pairs(wrappers):
                if (owner := self._owner(target, of)) is not None:
                    function = around(getattr(owner, target.name), wrapper)
                    stack.enter_context(patched(owner, target.name, function))
            yield

    @contextlib.contextmanager
    def replaced(self, *values: object, of: object = None) -> Iterator[None]:
        """Replaces the targets for the duration of the block."""
        with contextlib.ExitStack() as stack:
            for target, value in self._pairs(values):
                stack.enter_context(patched(self._owner(target, of), target.name, value))
            yield

    def replace(self, *values: object, of: object = None) -> None:
        """Replaces the targets for good."""
        for target, value in self._pairs(values):
            _set_own(self._owner(target, of), target.name, value)

    def _pairs(self, values: Sequence[Any]) -> Iterator[tuple[PatchTarget, Any]]:
        if len(values) == 1:
            values = list(values) * len(self.targets)
        return zip(self.targets, values, strict=True)

    def _owner(self, target: PatchTarget, owner: object) -> object:
        """Returns the object to change. Without its attribute, the patch would do nothing."""
        if owner is None and target.module in sys.modules:
            owner = target.find_owner()
        if owner is not None and hasattr(owner, target.name):
            self.note()
            return owner
        if target.is_optional:
            return None
        raise UnsupportedError(
            f"{target.owner.removesuffix('()') or target.module} has no {target.name}, which "
            "seqsync must replace; upgrade seqsync, or install an earlier version of that library"
        )


def installs(lifetime: str, targets: str) -> Callable[[F], F]:
    """Registers a patch that needs its own function, whose docstring begins with the reason."""

    def register(install: F) -> F:
        reason, _, _ = str(install.__doc__).partition("\n\n")
        patch = Patch(lifetime, targets, reason)
        return cast(F, around(install, calling_first(patch.note)))

    return register


@contextlib.contextmanager
def patched(target: object, name: str, value: object) -> Iterator[None]:
    """Sets an attribute of `target` itself for the duration of the block.

    It goes around `__setattr__`, with which a wrapper of a module would pass the value on.
    """
    is_own = name in vars(target)
    original = vars(target).get(name)
    _set_own(target, name, value)
    try:
        yield
    finally:
        if is_own:
            _set_own(target, name, original)
        elif isinstance(target, type):
            delattr(target, name)
        else:
            del vars(target)[name]


def _set_own(target: object, name: str, value: object) -> None:
    if isinstance(target, type):  # whose `vars` are read-only
        setattr(target, name, value)
    else:
        vars(target)[name] = value


def around(original: Function, wrapper: Function) -> Function:
    """Returns a function that calls `wrapper` with `original` and the arguments."""

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    return function


def calling_first(notice: Callable[[], object]) -> Function:
    """Returns a wrapper that calls `notice`, and then the original function."""

    def wrapper(original: Function, /, *args: Any, **kwargs: Any) -> Any:
        notice()
        return original(*args, **kwargs)

    return wrapper


class _PatchingFinder:
    """Keeps its patches after a search, since a program may look a module up and not import it."""

    def __init__(self) -> None:
        self.patches: dict[str, list[Callable[[ModuleType], object]]] = {}  # by a module's name
        self._searched: set[str] = set()  # Python holds its import lock during `find_spec`.

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in self.patches or name in self._searched:
            return None
        with patched(self, "_searched", self._searched | {name}):
            spec = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_patch(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a loader may serve many modules
                for patch in self.patches[name]:
                    patch(module)

        loader.exec_module = execute_and_patch
        return spec


_finder = _PatchingFinder()


@installs("once a patch awaits its module", "sys:meta_path")
def import_finder() -> None:
    """One finder patches each library as it is imported. Importing it early would take seconds."""
    others = [finder for finder in sys.meta_path if finder is not _finder]
    sys.meta_path[:] = [_finder, *others]  # A finder that has come since might hide the module.


def after_import(name: str, patch: Callable[[ModuleType], object]) -> None:
    """Calls `patch` with the module `name`, now or once that has been imported."""
    if name in sys.modules:
        patch(sys.modules[name])
        return
    _finder.patches.setdefault(name, []).append(patch)
    import_finder()
