"""Keeps each rank's buffers and attributes to its own batches, in a loop over `turns`.

A call may change them, as batch norm and dynamic RoPE do. Every rank computes all the batches of
its group. So it borrows the owner's values for a turn, and undoes the changes of the others' turns.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._core.containers import SCALARS
from seqsync.torch._core.structure import tensors_of
from seqsync.torch._internals import compat
from seqsync.torch._models.sending.packing import broadcast, pack
from seqsync.torch._transport.group import Group

_COPIED_ELEMENTS = 1 << 16  # larger buffers are constants, as a rule

_OF_PYTORCH = frozenset(vars(nn.Module()))

# The modules that calls have changed so far, each with the names of those values.
_changing: weakref.WeakKeyDictionary[nn.Module, set[str]] = weakref.WeakKeyDictionary()


class _Saved(NamedTuple):
    value: Any
    writes: int = 0
    copy: Tensor | None = None  # of a small tensor

    @classmethod
    def of(cls, value: object) -> _Saved:
        if not isinstance(value, Tensor):
            return cls(value)
        is_small = value.layout == torch.strided and value.numel() <= _COPIED_ELEMENTS
        may_be_written = is_small and not value.is_inference() and 0 not in value.stride()
        copy = value.detach().clone() if may_be_written else None
        return cls(value, compat.write_count(value), copy)

    def is_written(self) -> bool:
        return isinstance(self.value, Tensor) and compat.write_count(self.value) != self.writes


_Table = dict[nn.Module, dict[str, _Saved]]


class Buffers:
    """What the calls of one batch's turns have changed."""

    def __init__(self, group: Group, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._before_turn: _Table = {}
        self._after_own_turn: _Table = {}

    @contextlib.contextmanager
    def watching(self, model: nn.Module, owner: int) -> Iterator[None]:
        """Surrounds a call. Outside of calls, all ranks make the same changes in the same turn."""
        self._borrow(dict(model.named_modules()), owner)
        before = {module: _save(module) for module in model.modules()}
        yield
        for module, saved in before.items():
            now = _values_of(module)
            changed = {
                name
                for name in now.keys() & saved.keys()
                if now[name] is not saved[name].value or saved[name].is_written()
            }
            if changed:
                # Batch norm counts no write to its statistics, but one to its number of batches.
                changed.update(compat.persistent_buffers(module).keys() & saved.keys())
                _changing.setdefault(module, set()).update(changed)
                earlier = self._before_turn.get(module, {})
                self._before_turn[module] = {name: saved[name] for name in changed} | earlier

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
            module = modules[path]
            mine = {name: x for name, x in _save(module).items() if name in theirs}
            self._before_turn[module] = mine | self._before_turn.get(module, {})
            for name in () if is_own else mine:
                _assign(module, name, theirs[name])

    def undo_turn(self, is_own: bool) -> None:
        before = self._before_turn
        self._before_turn = {}
        if is_own and before:
            self._after_own_turn = {
                module: {name: x for name, x in _save(module).items() if name in saved}
                for module, saved in before.items()
            }
        _restore(before)

    def redo_own_turn(self) -> None:
        _restore(self._after_own_turn)


def _values_of(module: nn.Module) -> dict[str, Any]:
    """Returns its buffers, and the attributes that are numbers or tensors without a graph.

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


def _save(module: nn.Module) -> dict[str, _Saved]:
    return {name: _Saved.of(x) for name, x in _values_of(module).items()}


def _assign(module: nn.Module, name: str, value: Any) -> None:
    buffers = compat.buffers_of(module)
    (buffers if name in buffers else vars(module))[name] = value


def _restore(table: _Table) -> None:
    for module, values in table.items():
        for name, saved in values.items():
            _assign(module, name, saved.value)
            if saved.copy is not None:
                saved.value.data.copy_(saved.copy)
            elif saved.is_written() and name in compat.persistent_buffers(module):
                raise UnsupportedError(
                    f"{type(module).__name__} changes its buffer {name} in place, which has "
                    f"over {_COPIED_ELEMENTS} elements, so a turn cannot undo that for the ranks "
                    "that have another batch; assign a new tensor to the buffer instead"
                )
