"""Says which Python values hold others, reads them, and copies them with other contents."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import sys
import types
from collections import OrderedDict, UserDict, deque
from collections.abc import Mapping, MutableMapping
from typing import Any

import numpy as np
from torch import Tensor, nn

from seqsync import _packages

Items = Mapping[Any, object]  # the contents of a container, by key, index or `Attribute`

SCALARS = frozenset({type(None), bool, int, float, str})
_PLAIN_MODULES = "abc", "typing", "collections", "collections.abc", "argparse"
_PLAIN_BASES = object, types.SimpleNamespace
_LONG = 16  # a longer list or dict of scalars, such as a vocabulary, is not entered


class Attribute(str):
    """The name of an attribute, as opposed to a key."""


def items_of(value: Any) -> Items | None:
    """Returns the contents of `value`, or None if it is empty or cannot be entered."""
    kind: type = type(value)
    if kind in SCALARS or isinstance(value, Tensor) or is_long_table(value):
        return None
    items: dict[Any, object]
    if isinstance(value, Mapping):
        items = dict(value.items())
    elif isinstance(value, tuple | list | deque):
        items = dict(zip(getattr(value, "_fields", range(len(value))), value, strict=True))
    elif kind is np.ndarray and value.dtype.hasobject:
        items = dict(enumerate(value.flat))
    elif _is_plain(kind):
        return {Attribute("__class__"): kind, **attributes_of(value)}
    else:
        return None
    if isinstance(value, dict | list | UserDict):
        _add_public_attributes(items, value)
    return items or None


def is_long_table(value: Any) -> bool:
    """Returns whether `value` is a long list, tuple or dict of nothing but numbers and strings."""
    if type(value) not in (list, tuple, dict) or len(value) <= _LONG:
        return False
    contents = value.values() if type(value) is dict else value
    return SCALARS.issuperset(map(type, contents))


def has_dict(value: object) -> bool:
    """Returns whether `vars(value)` is a dict. A proxy's `__getattr__` may answer anything."""
    try:
        return isinstance(vars(value), dict)
    except Exception:
        return False


def attributes_of(value: object) -> dict[Attribute, object]:
    """Returns the attributes of an object in the order of their names, with its slots."""
    found = dict(vars(value)) if type(value).__dictoffset__ else {}
    found |= slot_values(value)
    return {Attribute(name): found[name] for name in sorted(found, key=str)}


def slot_values(value: object) -> dict[str, Any]:
    kind: type = type(value)
    found = {}
    for slot in slots_of(kind):
        try:
            found[slot.__name__] = slot.__get__(value)
        except AttributeError:  # it has not been set
            continue
    return found


@functools.lru_cache(maxsize=1024)
def slots_of(kind: type) -> list[types.MemberDescriptorType]:
    members = (x for base in kind.__mro__ if "__slots__" in vars(base) for x in vars(base).values())
    return [x for x in members if isinstance(x, types.MemberDescriptorType)]


def closure_values(function: types.FunctionType) -> list[Any]:
    values = []
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values


def _add_public_attributes(items: dict[Any, object], container: object) -> None:
    """A subclass of a dict may have attributes too. Often they only mirror its keys."""
    for name, x in attributes_of(container).items():
        is_storage = name == "data" and isinstance(container, UserDict)
        if not (name.startswith("_") or is_storage or x is None):
            items.setdefault(name, x)


@functools.lru_cache(maxsize=1024)
def _is_plain(kind: type) -> bool:
    """Returns whether the attributes of an instance are all its state, and may be a batch's."""
    if issubclass(kind, nn.Module) or hasattr(kind, "__array_interface__"):
        return False
    if dataclasses.is_dataclass(kind):
        return True
    return all(base in _PLAIN_BASES or _is_plain_base(base) for base in kind.__mro__)


def _is_plain_base(base: type) -> bool:
    module = str(base.__module__)
    if module in _PLAIN_MODULES or module.startswith("torch.distributions."):
        return True
    package = package_of(base)
    if package in _packages.PROCESS_OBJECTS or package in sys.stdlib_module_names:
        return False
    # A class of an extension keeps its state where Python does not see it.
    is_native = isinstance(vars(base).get("__new__"), types.BuiltinFunctionType)
    return not is_native and bool(base.__dictoffset__ or "__slots__" in vars(base))


def package_of(kind: type) -> str:
    """Returns the package that defines `kind`, or "" for a project's own package `datasets`."""
    package, _, _ = str(kind.__module__).partition(".")
    if package == "datasets" and "datasets.arrow_dataset" not in sys.modules:  # Hugging Face's
        return ""
    return package


def is_object(container: object) -> bool:
    """Returns whether a value that can be entered has attributes alone, and no items."""
    return not isinstance(container, Mapping | tuple | list | deque | np.ndarray)


def has_identity(container: object) -> bool:
    """Returns whether other code may rely on `container` itself, as it may on a cache."""
    return is_object(container) and not dataclasses.is_dataclass(container)


def is_kv_cache(value: object) -> bool:
    cache_class = getattr(sys.modules.get("transformers.cache_utils"), "Cache", None)
    return cache_class is not None and isinstance(value, cache_class)


def update(container: Any, changed: Items) -> None:
    for key, item in changed.items():
        if type(key) is Attribute:
            object.__setattr__(container, str(key), item)  # a dataclass may be frozen
        elif isinstance(container, np.ndarray):
            container[np.unravel_index(key, container.shape)] = item
        else:
            container[key] = item


def copy_with(container: Any, items: Items, changed: Items) -> object:
    """Returns a copy of `container`, whose contents are `items`, with the `changed` ones."""
    kind = type(container)
    if isinstance(container, tuple):
        values = list({**items, **changed}.values())
        return kind(*values) if hasattr(container, "_fields") else kind(values)
    if isinstance(container, Mapping) and not isinstance(container, MutableMapping):
        return kind({**items, **changed})
    result = _copy_object(container) if is_object(container) else _copy_container(container)
    update(result, changed)
    return result


def _copy_object(value: object) -> object:
    """Runs no code of the class, whose `__getattr__` may fail on an empty instance."""
    base: Any = types.SimpleNamespace if isinstance(value, types.SimpleNamespace) else object
    result = base.__new__(type(value))
    update(result, attributes_of(value))
    return result


def is_model_output(value: object) -> bool:
    """Returns whether `value` is both a dataclass and a dict, as in transformers and diffusers."""
    return isinstance(value, OrderedDict) and dataclasses.is_dataclass(value)


def parts_of_output(output: Any) -> tuple[type, dict[str, Any], list[Any]]:
    return type(output), vars(output).copy(), list(output.items())


def output_from(kind: Any, attributes: dict[str, Any], items: list[Any]) -> object:
    """Goes around the class's own way to be copied, which fails for a keyword-only field."""
    output = OrderedDict.__new__(kind)
    vars(output).update(attributes)
    for key, item in items:
        OrderedDict.__setitem__(output, key, item)
    return output


def _copy_container(container: object) -> object:
    if is_model_output(container):
        return output_from(*parts_of_output(container))
    result = copy.copy(container)
    if isinstance(result, Mapping) and not isinstance(result, dict):
        # It keeps its items in a dict, which the copy must not share.
        tables = {name: dict(x) for name, x in attributes_of(result).items() if type(x) is dict}
        update(result, tables)
    return result
