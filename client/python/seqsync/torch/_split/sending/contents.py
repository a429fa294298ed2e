"""Reads and rewrites what a mutable object holds, and keeps the object itself.

    before = read(losses)
    losses.append(loss)
    write(losses, before)       # all names for that list see it as it was

The contents of a container are shallow. Those of a tensor, an array or a random generator are a
copy of its values, and are called *opaque*, since nothing tells whether they have changed.
"""

from __future__ import annotations

import contextlib
import enum
import itertools
import operator
import random
import types
from collections import OrderedDict, deque
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._core.containers import slot_values, slots_of

GENERATORS = torch.Generator, random.Random, np.random.Generator, np.random.RandomState
OPAQUE = Tensor, np.ndarray, *GENERATORS
SEQUENCES = list, deque, set


class Names:
    """Selects some attributes of an object, a class or a Python module, or with None all."""

    def __init__(self, owner: object, names: Collection[str] | None) -> None:
        self.owner = owner
        self.names = names

    def table(self) -> dict[str, Any]:
        """Returns the dict of the attributes. That of a `threading.local` depends on the thread."""
        return vars(self.owner)

    def read(self) -> dict[str, Any]:
        attributes = self.table()
        if self.names is None:
            return dict(attributes)
        return {name: attributes[name] for name in self.names if name in attributes}


class AllNamesBut(Names):
    """Selects the attributes of an object, without those that a framework keeps replacing."""

    def __init__(self, owner: object, hidden: Collection[str]) -> None:
        super().__init__(owner, None)
        self._hidden = hidden

    def read(self) -> dict[str, Any]:
        return {name: x for name, x in super().read().items() if name not in self._hidden}


class NamesAmong(Names):
    """Works as `Names`, and is faster if there are far more names than attributes."""

    def read(self) -> dict[str, Any]:
        return {name: x for name, x in self.table().copy().items() if name in (self.names or ())}


class SlotNames(Names):
    """Selects the slots of an object, such as a dataclass with `slots=True`."""

    def __init__(self, owner: object) -> None:
        kind: type = type(owner)
        super().__init__(owner, [x.__name__ for x in slots_of(kind)])

    def table(self) -> dict[str, Any]:
        """Returns a copy."""
        return slot_values(self.owner)


_TABLES = dict, Names
_PLAIN = dict, list, OrderedDict
_BLOCK = 128  # dicts
_DROPPED_MAX = 16  # if more items leave a window, its edit replaces all


class Key(enum.Enum):
    ABSENT = 0  # in an edit, the value of a key that is removed
    ORDER = 1  # in an edit, the key of a list with all keys in their new order


class Items(NamedTuple):
    """Describes the change of a list, a deque or a set."""

    are_appended: bool  # or else they replace all
    items: list[Any]
    dropped: tuple[Any, ...] = ()  # the oldest items, if they leave as from a sliding window


Edit = dict[Any, Any] | Items  # the former has the new value of each changed key


def is_opaque(x: object) -> bool:
    """Returns whether `x` is a tensor, an array or a generator. Most objects are tables."""
    return not isinstance(x, _TABLES) and isinstance(x, OPAQUE)


def read(x: Any) -> Any:
    """Returns the contents of `x`: a dict, a list, or something opaque."""
    if type(x) is dict:
        return x.copy()
    if isinstance(x, dict):
        return dict(x.items() if isinstance(x, OrderedDict) else dict.items(x))
    if isinstance(x, Names):
        return x.read()
    if isinstance(x, SEQUENCES):
        return list(x)
    if isinstance(x, types.CellType):
        try:
            return {"value": x.cell_contents}
        except ValueError:  # the variable has no value yet
            return {}
    return _read_opaque(x)


def _read_opaque(x: Any) -> Any:
    if isinstance(x, Tensor):
        return x.detach().clone()
    if isinstance(x, np.ndarray):
        return x.copy()
    if isinstance(x, np.random.Generator):
        return x.bit_generator.state
    return x.getstate() if isinstance(x, random.Random) else x.get_state()


def holds(x: Any, contents: Any) -> bool:
    """Returns whether the container `x` has the very objects of `contents`, in their order."""
    now = x if type(x) in _PLAIN else read(x)
    if len(now) != len(contents):
        return False
    try:
        if isinstance(now, dict) and not all(map(operator.is_, now.values(), contents.values())):
            return False
        return all(map(operator.is_, now, contents))
    except RuntimeError:  # another thread has just changed it
        return False


def changed(containers: list[Any], contents: list[Any]) -> Iterator[int]:
    """Yields the positions of the `containers` that no longer hold their `contents`.

    A model has thousands of small dicts, and each pass asks twice. So they are compared in blocks.
    """
    dicts = [i for i, x in enumerate(containers) if type(x) is dict]
    suspects = [i for i, x in enumerate(containers) if type(x) is not dict]
    for start in range(0, len(dicts), _BLOCK):
        block = dicts[start : start + _BLOCK]
        if not _all_hold([containers[i] for i in block], [contents[i] for i in block]):
            suspects += block
    # Many are empty, as a module's table of buffers usually is.
    suspects = [
        i for i in suspects if type(containers[i]) not in _PLAIN or containers[i] or contents[i]
    ]
    return (i for i in sorted(suspects) if not holds(containers[i], contents[i]))


def _all_hold(tables: list[dict[Any, Any]], contents: list[dict[Any, Any]]) -> bool:
    if list(map(len, tables)) != list(map(len, contents)):
        return False
    keys = map(itertools.chain.from_iterable, (tables, contents))
    values = (itertools.chain.from_iterable(map(dict.values, x)) for x in (tables, contents))
    try:
        return all(map(operator.is_, *values)) and all(map(operator.is_, *keys))
    except RuntimeError:  # another thread has just changed one
        return False


def write(x: Any, contents: Any) -> None:
    """Gives `x` the `contents` that `read` has returned for it or for one of its kind."""
    if is_opaque(x):
        _write_opaque(x, contents)
    elif isinstance(x, SEQUENCES):
        apply(x, Items(False, contents))
    else:
        apply(x, edit_between(read(x), contents))
        if isinstance(x, dict):
            _reorder(x, list(contents))


def _reorder(x: dict[Any, Any], keys: list[Any]) -> None:
    """Puts the `keys` of `x` in that order, in which hooks run and a cache evicts its entries."""
    if isinstance(x, OrderedDict):
        for key in keys:
            with contextlib.suppress(KeyError):  # the script may have removed it meanwhile
                x.move_to_end(key)
        return
    present = list(dict.keys(x))
    if all(map(operator.is_, present, keys)):
        return
    positions = {key: i for i, key in enumerate(keys)}  # `==` would fail on keys that are tensors
    in_order = 0  # so many leading keys need not leave the dict, which another thread may read
    for key in present:
        if positions.get(key) == in_order:
            in_order += 1
    for key in keys[in_order:]:
        if key in dict.keys(x):
            dict.__setitem__(x, key, dict.pop(x, key))


def _write_opaque(x: Any, contents: Any) -> None:
    if isinstance(x, Tensor):
        x.data.copy_(contents)  # a graph may have saved `x`, and must not see a write
    elif isinstance(x, np.ndarray):
        x[...] = contents
    elif isinstance(x, np.random.Generator):
        x.bit_generator.state = contents
    elif isinstance(x, random.Random):
        x.setstate(contents)
    else:
        x.set_state(contents)


def edit_between(old: Any, new: Any) -> Edit:
    """Returns what turns the contents `old` of a container into `new`."""
    if isinstance(new, dict):
        edit = {key: x for key, x in new.items() if old.get(key, Key.ABSENT) is not x}
        return edit | {key: Key.ABSENT for key in old if key not in new}
    for dropped in range(min(len(old), _DROPPED_MAX) or 1):
        kept = len(old) - dropped
        if len(new) >= kept and all(map(operator.is_, itertools.islice(old, dropped, None), new)):
            return Items(True, new[kept:], tuple(old[:dropped]))
    return Items(False, new)


def is_change(edit: Edit) -> bool:
    if isinstance(edit, Items):
        return bool(edit.items or edit.dropped or not edit.are_appended)
    return bool(edit)


def ordered_edit_between(old: Any, new: Any) -> Edit:
    """Returns `edit_between` with the new order of a dict, if keys have moved as in a cache."""
    edit = edit_between(old, new)
    if isinstance(edit, dict):
        positions = {key: i for i, key in enumerate(new)}
        after_edit = [positions[key] for key in old | new if key in positions]
        if after_edit != sorted(after_edit):
            edit[Key.ORDER] = list(new)
    return edit


def values_of(edit: Edit) -> list[Any]:
    return edit.items if isinstance(edit, Items) else list(edit.values())


def apply(x: Any, edit: Edit) -> None:
    """Changes the container `x`, which may have changed in other ways meanwhile."""
    if isinstance(edit, Items):
        if not edit.are_appended:
            x.clear()
        if isinstance(x, set):
            x.difference_update(edit.dropped)
            x.update(edit.items)
            return
        for _ in edit.dropped[: len(x)]:
            del x[0]
        x.extend(edit.items)
        return
    for key, value in edit.items():
        if key is not Key.ORDER:
            _assign(x, key, value)
    if Key.ORDER in edit and isinstance(x, dict):
        _reorder(x, edit[Key.ORDER])


def _assign(x: Any, key: Any, value: object) -> None:
    is_removed = value is Key.ABSENT
    if isinstance(x, types.CellType):
        x, key = Names(x, ()), "cell_contents"
    if not isinstance(x, Names):
        table = x
    elif isinstance(x, SlotNames):  # A frozen dataclass refuses `setattr`.
        owner = x.owner
        object.__delattr__(owner, key) if is_removed else object.__setattr__(owner, key, value)
        return
    elif isinstance(x.owner, type | types.CellType):  # which have no dict to write to
        delattr(x.owner, key) if is_removed else setattr(x.owner, key, value)
        return
    else:
        table = x.table()  # a `__setattr__` might pass the value on, or refuse it
    if not is_removed:
        table[key] = value
    elif key in table:
        with contextlib.suppress(KeyError):  # another thread may come first
            _remove(table, key)


def _remove(table: Any, key: object) -> None:
    try:
        del table[key]
    except Exception:  # A subclass may forbid it, as the outputs of transformers do.
        if not isinstance(table, dict):
            raise
        base: Any = OrderedDict if isinstance(table, OrderedDict) else dict
        base.__delitem__(table, key)
