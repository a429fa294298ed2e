"""Leaves seqsync's wrappers out of pickles, and adds them again to a loaded model.

A pickle thus has the plain modules, and names no private code:

    torch.save(parallelize(model), path)  # also has its `Context`, and a call of `restore`
    torch.save(model, path)               # under SEQSYNC_SPLIT, must load without seqsync

`copy.copy` and `copy.deepcopy` ask a module for its state as pickle does. Under SEQSYNC_SPLIT they
get the plain module too, which is freed as soon as the script drops it. Copies of other modules
keep their wrappers, since a class may have a `__deepcopy__` that copies all its attributes.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import types
from collections.abc import Callable
from typing import Any

from torch import nn

from seqsync import _patches
from seqsync.torch._core.consistency import replicas
from seqsync.torch._core.context import Context
from seqsync.torch._internals import compat
from seqsync.torch._models import wrap
from seqsync.torch._models.adapter import Adapter
from seqsync.torch._models.layers import rows

Attributes = dict[str, Any]

_PREFIX = "_seqsync"  # of the attributes that seqsync adds to a module
_MARKS_OF_WEIGHTS = _PREFIX, replicas.MARK
# The attributes that `Adapter.install` cannot add again, by their names in a pickle
_KEPT = {
    "pattern": "_seqsync_pattern",
    "is_by_cp_size_variable": "_seqsync_by_variable",
    "strategy_options": "_seqsync_options",
}

is_under_variable = False  # SEQSYNC_SPLIT has wrapped a model


def install() -> None:
    """Patches the pickling of modules for the rest of the process."""
    _patches.module_pickling.wrap(_reduce_module, _reduce_weight)


def strip(model: nn.Module) -> None:
    """Takes seqsync's wrappers and marks out of `model` itself."""
    for module in model.modules():
        plain = _plain_attributes(module, vars(module))
        vars(module).clear()
        vars(module).update(plain)
    for x in *model.parameters(), *model.buffers():
        for name in [name for name in vars(x) if name.startswith(_MARKS_OF_WEIGHTS)]:
            del vars(x)[name]


# Storing


def _reduce_module(original: Callable[..., Any], module: nn.Module, protocol: int) -> Any:
    """Takes the place of `__reduce_ex__`, whose third result is the module's attributes."""
    reduced = original(module, protocol)
    if len(reduced) < 3 or not _has_marks(reduced[2], _PREFIX):
        return reduced
    if is_under_variable and not _is_split_by_script(module):
        attributes = _plain_attributes(module, reduced[2])
    else:
        attributes = _WrappedAttributes(module, reduced[2])
    return *reduced[:2], attributes, *reduced[3:]


def _reduce_weight(original: Callable[..., Any], weight: nn.Parameter, protocol: int) -> Any:
    """Takes the place of a weight's `__reduce_ex__`, whose last argument has its attributes."""
    rebuild, (*arguments, attributes) = reduced = original(weight, protocol)
    if not _has_marks(attributes, _MARKS_OF_WEIGHTS):
        return reduced
    plain = {name: x for name, x in attributes.items() if not name.startswith(_MARKS_OF_WEIGHTS)}
    if replicas.is_marked_equal(weight) and (_adapters_of_script() or not is_under_variable):
        plain[replicas.MARK] = True
    return rebuild, (*arguments, plain)


class _WrappedAttributes(dict[str, Any]):
    """The attributes of a module. A copy gets all of them, and a pickle the plain ones."""

    def __init__(self, module: nn.Module, attributes: Attributes) -> None:
        super().__init__(attributes)
        self.module = module

    def __deepcopy__(self, memo: dict[int, Any]) -> Attributes:
        return copy.deepcopy(dict(self), memo)

    def __reduce__(self) -> tuple[Any, ...]:
        plain = _plain_attributes(self.module, self)
        record = {stored: self[name] for stored, name in _KEPT.items() if name in self}
        adapter = self.get("_seqsync")
        if type(adapter) is Adapter:
            members = [x for x in adapter.context.module.modules() if x in adapter.members]
            record |= {"context": adapter.context, "roots": adapter.roots, "members": members}
        return (restore, (self.module, plain, record)) if record else (dict, (plain,))


def _has_marks(attributes: object, prefix: str | tuple[str, ...]) -> bool:
    return isinstance(attributes, dict) and any(str(name).startswith(prefix) for name in attributes)


def _adapters_of_script() -> list[Adapter]:
    """Returns the adapters that `parallelize` has made. SEQSYNC_SPLIT has a subclass."""
    return [x for x in Adapter.of_process() if type(x) is Adapter]


def _is_split_by_script(module: nn.Module) -> bool:
    for adapter in _adapters_of_script():
        with contextlib.suppress(AttributeError):  # it belongs to the unfinished copy
            if any(x is module for x in adapter.context.module.modules()):
                return True
    return False


def _plain_attributes(module: nn.Module, attributes: Attributes) -> Attributes:
    plain = {}
    for name, value in attributes.items():
        is_of_context = type(value) is types.MethodType and isinstance(value.__self__, Context)
        if name.startswith(_PREFIX) or (is_of_context and (name == "no_sync" or is_under_variable)):
            continue
        unwrapped = wrap.unwrapped(value)
        if unwrapped is value or not _is_method(unwrapped, module, name):
            plain[name] = unwrapped
    return plain


def _is_method(value: object, module: nn.Module, name: str) -> bool:
    """Returns whether `module` would have `value` as `name` without an attribute of its own."""
    if not isinstance(value, types.MethodType):
        return False
    is_own = getattr(value.__self__, "__dict__", None) is vars(module)  # or that of its twin
    # finding.py may have replaced the method of the class after this one was bound.
    classes = (type(module), nn.Module) if name == compat.CALL_METHOD else (type(module),)
    return is_own and any(value.__func__ is getattr(x, name, None) for x in classes)


# Loading


def restore(module: nn.Module, attributes: Attributes, record: Attributes) -> Attributes:
    """Parallelizes a module that is being unpickled. Pickles call this; scripts need not.

    It does not communicate, so one rank alone can load a model.

    Args:
        module: The module, which has no attributes yet.
        attributes: Those that it would have without seqsync.
        record: What the script has told seqsync about it.
            - "pattern" is its rule from `register_rule`.
            - "context" has the options of `parallelize`, and the model.
            - "roots" are the model, and the library's model inside it.
            - "members" are the modules whose direct calls are split.

    Returns:
        The attributes that pickle then gives to `module`.
    """
    _after_loading(module, functools.partial(_wrap_again, module, record))
    return attributes | {name: record[stored] for stored, name in _KEPT.items() if stored in record}


def _wrap_again(module: nn.Module, record: Attributes) -> None:
    if "pattern" in record:
        wrap.wrap(module, rows.on_rows)
    if "context" in record:
        _parallelize_again(module, record)


def _parallelize_again(root: nn.Module, record: Attributes) -> None:
    context = record["context"]
    if (unfinished := _first_unfinished(context)) is not None:
        _after_loading(unfinished, functools.partial(_parallelize_again, root, record))
        return
    model = context.module
    if "_seqsync" not in vars(model):  # or another root has come first
        Adapter(context).install(record["roots"], record["members"])
    vars(root)["_seqsync"] = vars(model)["_seqsync"]  # it may be a shallow copy of the model


def _first_unfinished(context: Context) -> object | None:
    """In a cycle of references, pickle completes an object before some that it refers to."""
    if not hasattr(context, "module"):
        return context
    for module in context.module.modules():
        if "__setstate__" in vars(module) or not vars(module):
            return module
    return None


def _after_loading(target: Any, action: Callable[[], None]) -> None:
    """Calls `action` once pickle has given `target` its attributes."""
    set_state = target.__setstate__

    def set_state_and_act(state: object) -> None:
        vars(target).pop("__setstate__", None)
        set_state(state)
        action()

    vars(target)["__setstate__"] = set_state_and_act
