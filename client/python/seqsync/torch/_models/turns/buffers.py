"""Keeps each rank's running statistics to its own batches.

A call may change buffers, as batch norm and spectral norm do. Every rank computes all the batches
of its group, so it must undo the changes of the turns that it does not own.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from seqsync.errors import UnsupportedError
from seqsync.torch._internals import compat

_COPIED_ELEMENTS = 1 << 16  # larger buffers are constants, as a rule


class _Saved(NamedTuple):
    name: str
    tensor: Tensor
    writes: int
    values: Tensor | None  # None if it is large

    @classmethod
    def of(cls, name: str, x: Tensor) -> _Saved:
        is_small = x.layout == torch.strided and x.numel() <= _COPIED_ELEMENTS
        return cls(name, x, compat.write_count(x), x.detach().clone() if is_small else None)

    def has_changed(self, module: nn.Module) -> bool:
        is_replaced = compat.buffers_of(module).get(self.name) is not self.tensor
        return is_replaced or compat.write_count(self.tensor) != self.writes


_Table = dict[nn.Module, list[_Saved]]  # with the buffers that a checkpoint would store


class Buffers:
    """The buffers that the calls of one batch's turns have changed."""

    def __init__(self) -> None:
        self._before_turn: _Table = {}
        self._after_own_turn: _Table = {}

    @contextlib.contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Surrounds a call. Outside of calls, all ranks make the same changes in the same turn."""
        before = _save(model.modules())
        yield
        for module, buffers in before.items():
            # Batch norm counts no write to its statistics, but one to its number of batches.
            if any(saved.has_changed(module) for saved in buffers):
                self._before_turn.setdefault(module, buffers)

    def undo_turn(self, is_own: bool) -> None:
        before = self._before_turn
        self._before_turn = {}
        if is_own and before:
            self._after_own_turn = _save(before)
        _restore(before)

    def redo_own_turn(self) -> None:
        _restore(self._after_own_turn)


def _save(modules: Iterable[nn.Module]) -> _Table:
    table = {}
    for module in modules:
        if buffers := compat.persistent_buffers(module):
            table[module] = [_Saved.of(name, x) for name, x in buffers.items()]
    return table


def _restore(table: _Table) -> None:
    for module, buffers in table.items():
        for saved in buffers:
            compat.buffers_of(module)[saved.name] = saved.tensor
            if saved.values is not None:
                saved.tensor.data.copy_(saved.values)
            elif compat.write_count(saved.tensor) != saved.writes:
                raise UnsupportedError(
                    f"{type(module).__name__} changes its buffer {saved.name} in place, which has "
                    f"over {_COPIED_ELEMENTS} elements, so a turn cannot undo that for the ranks "
                    "that have another batch; assign a new tensor to the buffer instead"
                )
