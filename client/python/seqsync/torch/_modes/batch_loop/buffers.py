"""Keeps each rank's buffers and attributes to its own batches, in a loop over `turns`.

A call may change them, as batch norm and dynamic RoPE do. Every rank computes all the batches of
its group. So it borrows the owner's values for a turn, and undoes the changes of the others' turns.
See Note [Lending state] in sending/snapshot.py.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.sending.contents import Names
from seqsync.torch._models.sending.packing import broadcast, pack
from seqsync.torch._models.sending.snapshot import StateSnapshot
from seqsync.torch._transport.group import Group

_COPIED_ELEMENTS = 1 << 16  # larger buffers are constants, as a rule
_ELEMENTS = " elements"  # follows the name of a tensor in the path of its saved elements

_OF_PYTORCH = frozenset(vars(nn.Module()))

# The modules that calls have changed so far, each with the names of those values.
_changing: weakref.WeakKeyDictionary[nn.Module, set[str]] = weakref.WeakKeyDictionary()


class _Attribute(Names):
    """Selects one attribute of a module, which may be a buffer."""

    def __init__(self, module: nn.Module, name: str) -> None:
        super().__init__(module, [name])
        self._name = name
        self._buffers = compat.buffers_of(module)

    def table(self) -> dict[str, Any]:
        return self._buffers if self._name in self._buffers else vars(self.owner)


class _SavedValues:
    """Saves the values of a module that have one of the `names`, or with None all of them."""

    def __init__(self, module: nn.Module, names: Collection[str] | None = None) -> None:
        self._module = module
        self.values = _values_of(module)
        if names is not None:
            self.values = {name: x for name, x in self.values.items() if name in names}
        tensors = {name: x for name, x in self.values.items() if isinstance(x, Tensor)}
        self._writes = {name: compat.write_count(x) for name, x in tensors.items()}
        copied = {name + _ELEMENTS: x for name, x in tensors.items() if _is_copied(x)}
        self._snapshot = StateSnapshot(copied)
        for name, x in self.values.items():
            self._snapshot.add(name, _Attribute(module, name), {name: x})

    def changed_names(self) -> set[str]:
        """Returns the names of the values that have since been replaced or written to."""
        now = _values_of(self._module)
        changed = {
            name
            for name in now.keys() & self.values.keys()
            if now[name] is not self.values[name] or self._is_written(name)
        }
        if changed:
            # Batch norm counts no write to its statistics, but one to its number of batches.
            changed.update(compat.persistent_buffers(self._module).keys() & self.values.keys())
        return changed

    def add_from(self, later: _SavedValues, names: Collection[str]) -> None:
        """Adds those of `names` that are not saved yet, as `later` has saved them."""
        new = [name for name in names if name not in self.values]
        self.values |= {name: later.values[name] for name in new}
        self._writes |= {name: later._writes[name] for name in new if name in later._writes}
        self._snapshot.add_from(later._snapshot, new)
        self._snapshot.add_from(later._snapshot, (name + _ELEMENTS for name in new))

    def assign(self, values: dict[str, Any]) -> None:
        """Gives each saved attribute its entry of `values`."""
        self._snapshot.load({name: {name: values[name]} for name in self.values})

    def restore(self) -> None:
        """Puts the saved values back, or raises if a buffer was too large to save."""
        self._snapshot.restore()
        for name in compat.persistent_buffers(self._module):
            if self._is_written(name) and name + _ELEMENTS not in self._snapshot.saved:
                raise UnsupportedError(
                    f"{type(self._module).__name__} changes its buffer {name} in place, which has "
                    f"over {_COPIED_ELEMENTS} elements, so a turn cannot undo that for the ranks "
                    "that have another batch; assign a new tensor to the buffer instead"
                )

    def _is_written(self, name: str) -> bool:
        return name in self._writes and compat.write_count(self.values[name]) != self._writes[name]


class Buffers:
    """Tracks what the calls of one batch's turns change, so that only the owner keeps it."""

    def __init__(self, group: Group, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._before_turn: dict[nn.Module, _SavedValues] = {}
        self._after_own_turn: list[_SavedValues] = []

    @contextlib.contextmanager
    def watching(self, model: nn.Module, owner: int) -> Iterator[None]:
        """Lends the owner's values to a call, and notes what it changes. Collective.

        Outside of calls, all ranks make the same changes in the same turn, so those stay.
        """
        self._borrow(dict(model.named_modules()), owner)
        before = {module: _SavedValues(module) for module in model.modules()}
        yield
        for module, saved in before.items():
            if changed := saved.changed_names():
                _changing.setdefault(module, set()).update(changed)
                self._undo_later(module, saved, changed)

    def _borrow(self, modules: dict[str, nn.Module], owner: int) -> None:
        """Gives all ranks the owner's values at a module's first call in a turn. Collective."""
        is_own = owner == self._group.rank
        own = {
            path: {name: x for name, x in _values_of(module).items() if name in _changing[module]}
            for path, module in modules.items()
            if is_own and module in _changing and module not in self._before_turn
        }
        sent = pack(own, "a buffer", to_send=True) if is_own else None
        for path, theirs in broadcast(self._group, owner, sent, self._device).unpack().items():
            mine = _SavedValues(modules[path], theirs)
            self._undo_later(modules[path], mine, mine.values)
            if not is_own:
                mine.assign(theirs)

    def _undo_later(self, module: nn.Module, saved: _SavedValues, names: Collection[str]) -> None:
        if module not in self._before_turn:
            self._before_turn[module] = _SavedValues(module, names=())
        self._before_turn[module].add_from(saved, names)

    def undo_turn(self, is_own: bool) -> None:
        """Puts back the values from before the turn. The owner first saves the new ones."""
        before = self._before_turn
        self._before_turn = {}
        if is_own and before:
            self._after_own_turn = [
                _SavedValues(module, saved.values) for module, saved in before.items()
            ]
        for saved in before.values():
            saved.restore()

    def redo_own_turn(self) -> None:
        """Gives this rank the values that its own turn has left."""
        for saved in self._after_own_turn:
            saved.restore()


def _values_of(module: nn.Module) -> dict[str, Any]:
    """Returns a module's buffers, and its attributes that are numbers or tensors with no graph.

    If it also keeps tensors in a dict or a list, only the buffers of a checkpoint count. The rest
    may describe that cache, whose changes last.
    """
    own = {
        name: x
        for name, x in vars(module).items()
        if name not in _OF_PYTORCH and not name.startswith("_seqsync")
    }
    if any(isinstance(x, dict | list) and tensors_of(x) for x in own.values()):
        return dict(compat.persistent_buffers(module))
    values = {name: x for name, x in own.items() if _is_state(x)}
    return values | {name: x for name, x in compat.buffers_of(module).items() if x is not None}


def _is_state(value: object) -> bool:
    if type(value) is Tensor:
        return not value.requires_grad
    return all(map(_is_state, value)) if type(value) is tuple else type(value) in SCALARS


def _is_copied(x: Tensor) -> bool:
    """Returns whether `x` is small and writable, so that its elements are saved and put back."""
    is_small = x.layout == torch.strided and x.numel() <= _COPIED_ELEMENTS
    return is_small and not x.is_inference() and 0 not in x.stride()
