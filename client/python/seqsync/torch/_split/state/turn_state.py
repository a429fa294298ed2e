"""Keeps the state in which a turn's forward pass has ended, and brings it up to date.

A value that has not changed stays as it is, so shards stay shards. See Note [Present state] in
present.py, which finds the changes on the owner.
"""

from __future__ import annotations

import contextlib
import itertools
import pickle
import sys
import weakref
import zlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from seqsync.torch._sharded.tensor import Sharded, to_local
from seqsync.torch._split.sending import contents, own_device
from seqsync.torch._split.sending.contents import Items, Key
from seqsync.torch._split.sending.packing import is_dense
from seqsync.torch._split.sending.snapshot import Edits, StateSnapshot, View
from seqsync.torch._split.state.present import Changes, Hooks, Own, objects_in
from seqsync.torch._split.state.saved import SavedState


class ArrayCopies:
    """Finds what a pass changes in its copies of the owner's NumPy arrays and generators."""

    def __init__(self, objects: dict[str, Any]) -> None:
        opaque = ((path, x) for path, x in objects.items() if contents.is_opaque(x))
        self._before = {path: (x, _digest(x)) for path, x in opaque if not isinstance(x, Tensor)}

    def edits(self) -> Edits:
        rows = self._before.items()
        return {path: {"values": contents.read(x)} for path, (x, old) in rows if _digest(x) != old}

    @staticmethod
    def values_in(edit: Any) -> Any:
        return edit["values"]


def _digest(x: Any) -> int:
    if isinstance(x, np.ndarray):
        return zlib.crc32(x.tobytes())
    state = contents.read(x)
    return zlib.crc32(pickle.dumps(state.numpy() if isinstance(state, Tensor) else state))


class TurnState:
    """Holds the state of one turn on this rank, between its passes.

    Args:
        state: What this rank has saved at its own call.
        end: The contents that the forward pass has left in those objects.
        further: The turn's own objects by path: its arguments, its copies of the owner's
            attributes, and what the model has made.
        device: That of this rank.
    """

    def __init__(
        self, state: SavedState, end: View, further: dict[str, Any], device: torch.device
    ) -> None:
        self._state = state
        self._end = end
        self._device = device
        containers = {path: x for path, x in further.items() if not contents.is_opaque(x)}
        self._containers = StateSnapshot(containers)
        arrays = {path: x for path, x in further.items() if isinstance(x, Tensor | np.ndarray)}
        self._arrays = weakref.WeakValueDictionary(arrays)

    def drop_unused(self) -> set[str]:
        """Frees the further objects that no graph refers to, and returns the paths of the rest.

        A batch in a dict would otherwise stay whole on all ranks until the backward pass.
        Python has no weak reference to a dict or a list, so only its count shows that a checkpoint
        or a hook has one. A count that is too high costs memory, and changes no result.
        """
        snapshot = self._containers
        only_in_table: dict[str, object] = {"": {}}
        unused = sys.getrefcount(only_in_table[""])
        for path in list(snapshot.containers):  # Each container precedes those inside it.
            if sys.getrefcount(snapshot.containers[path]) == unused:
                del snapshot.containers[path], snapshot.saved[path]
        return {*snapshot.containers, *self._arrays}

    @contextlib.contextmanager
    def installed(self, changes: Changes | None, with_opaque: bool) -> Iterator[Edits]:
        """Works as `SavedState.installed`, for the turn's state with the owner's `changes`."""
        further = StateSnapshot({})
        further.add_from(self._containers, self._containers.saved)
        view = dict(self._end)
        further_view: View = {}
        assigned: dict[str, Any] = {}
        if changes:
            edits = self._unpacked(changes)
            assigned = objects_in(edits, "assigned", self._state)
            for path, change in (edits | self._write_own(changes, with_opaque)).items():
                snapshot = self._snapshot_with(path, further)
                if snapshot is not None:
                    target = further_view if snapshot is further else view
                    target[path] = self._changed(snapshot, target, path, change)
        known = set(map(id, further.containers.values()))
        for path, x in assigned.items():
            if not contents.is_opaque(x) and id(x) not in known:
                further.add(path, x, contents.read(x))
        arrays = ArrayCopies(dict(self._arrays) | assigned)
        with self._state.installed(view, with_opaque) as (_, found):
            with further.installed(further_view) as swap:
                yield found
            further_edits = further.edits(further_view, swap.end) | arrays.edits()
        found.update({path: x for path, x in further_edits.items() if contents.is_change(x)})

    def contents_at_end(self, path: str) -> dict[Any, Any]:
        """Returns what the forward pass has left in the table at `path`, if it has changed that."""
        found = self._end.get(path, self._containers.saved.get(path))
        return found if isinstance(found, dict) else {}

    def _unpacked(self, changes: Changes) -> dict[str, Any]:
        """Returns the edits, with this turn's object for each path in them."""

        def resolved(x: Any) -> Any:
            if not isinstance(x, str):
                return x
            own = self._containers.containers.get(x, self._arrays.get(x))
            return self._state.named.get(x) if own is None else own

        packed = changes.edits._replace(references=list(map(resolved, changes.edits.references)))
        edits: dict[str, Any] = packed.unpack(list(map(resolved, packed.tensors)))
        return edits

    def _write_own(self, changes: Changes, with_opaque: bool) -> View:
        """Writes the values of the turn's own tensors, and returns the others to install."""
        values = dict(changes.values)
        for shapes, elements in changes.joined if with_opaque or self._arrays else ():
            parts = elements.split([shape.numel() for shape in shapes.values()])
            values.update(zip(shapes, map(Tensor.view, parts, shapes.values()), strict=True))
        for path in values.keys() & self._arrays.keys():
            _write(self._arrays[path], values.pop(path))
        return values if with_opaque else {}

    def _snapshot_with(self, path: str, further: StateSnapshot) -> StateSnapshot | None:
        """Returns the snapshot that will undo a change at `path`, or None if nothing is there."""
        if path in further.saved:
            return further
        if snapshot := self._state.snapshot_with(path):
            return snapshot
        x = self._state.unsaved.get(path)
        if x is None:
            return None
        further.add(path, x, contents.read(x))
        return further

    def _changed(self, snapshot: StateSnapshot, view: View, path: str, change: Any) -> Any:
        """Returns the contents at `path` after the owner's `change`."""
        x = snapshot.object_at(path)
        old = snapshot.contents_in(view, path)
        if contents.is_opaque(x):
            return change if _fits(x, change) else old
        if change is Own.VALUE:
            return contents.read(x)
        if isinstance(change, Hooks):
            return _without_removed(old, change)
        if isinstance(change, Items) == isinstance(old, dict):  # only its path is the owner's
            return old
        new = old.copy()
        contents.apply(new, self._on_this_rank(change, x) if isinstance(change, dict) else change)
        return new

    def _on_this_rank(self, edit: dict[Any, Any], container: object) -> dict[Any, Any]:
        own = contents.read(container)
        edit = edit | {key: own.get(key, Key.ABSENT) for key, x in edit.items() if x is Own.VALUE}
        return {key: own_device.restored(x, self._device) for key, x in edit.items()}


def _without_removed(table: dict[int, Any], hooks: Hooks) -> dict[int, Any]:
    if len(table) != len(hooks.are_kept):  # each pass of the model adds one
        return table
    return dict(itertools.compress(table.items(), hooks.are_kept))


def _fits(x: object, values: Any) -> bool:
    return not isinstance(x, Tensor | np.ndarray) or x.shape == getattr(values, "shape", None)


def _write(x: Tensor | np.ndarray, values: Any) -> None:
    if not _fits(x, values):
        return
    if type(x) is Sharded and x.compute is None and x.head is None:
        contents.write(x.local, to_local(values, x.axes, x.placement))
        x.cached_layouts = None
    elif isinstance(x, np.ndarray) or is_dense(x):
        contents.write(x, values)
