"""Has the ranks agree on the large containers of a call, and lends them to each of its passes."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from seqsync.torch._split.state.large import interception
from seqsync.torch._split.state.large.answers import Outline
from seqsync.torch._split.state.large.channel import EntryChannel
from seqsync.torch._split.state.large.containers import LentContainers, Save
from seqsync.torch._split.state.reach import Reach
from seqsync.torch._transport.group import Group

Place = tuple[str, Any]  # the path of a table, and a key

# These begin the paths of what is lent, and the notes that one call leaves for the next.
LENT = "lent by "
_READ_ONCE = "read whole once: "
_READ_TWICE = "read whole twice: "


class Catalog(NamedTuple):
    """Tells the other ranks which large containers an owner has."""

    name: str  # of its `EntryChannel`
    outlines: dict[str, Outline]  # by path
    places: dict[str, Place]


class Lender(NamedTuple):
    """Says whose containers the next pass gets."""

    owner: int
    group: Group | None  # None if this rank runs the pass alone
    timeout: float


def read_whole(notes: set[str] | None) -> set[str]:
    """Returns the paths of the containers that are lent in advance, from the notes of a call."""
    return {x.removeprefix(_READ_TWICE) for x in notes or () if x.startswith(_READ_TWICE)}


class LargeState:
    """Holds the large containers that `reach` has found. `notes` are those of the last call."""

    def __init__(self, reach: Reach, notes: set[str], save: Save) -> None:
        self.lender = Lender(0, None, 0)
        self._reach = reach
        self._notes = notes
        self._save = save
        self._any_rank_has_some = False
        self._turns: dict[int, LentContainers] = {}  # by owner
        self._stand_ins: dict[int, dict[Place, Any]] = {}  # likewise

    def digests(self) -> dict[Any, object]:
        """Returns what the ranks compare: a container may be large on only some of them.

        A small one with objects counts as large if its length or its keys differ, since saved.py
        lends only the attributes of the objects that all ranks have.
        """
        reach = self._reach
        paths = [f"{LENT}{path}" for path in reach.large]
        digests: dict[Any, object] = dict.fromkeys([*paths, *reach.places.values()], "large")
        for (path, key), x in reach.with_objects.items():
            keys = list(x) if isinstance(x, dict) else []
            digests[f"{LENT}{path}.{key}"] = len(x), [k for k in keys if isinstance(k, str | int)]
        return digests

    def catalog(self, differing: set[Any], with_graph: list[Place]) -> Catalog:
        """Takes over the containers that are large on another rank, and lists all."""
        reach = self._reach
        elsewhere = {x for x in differing if isinstance(x, str) and x.startswith(LENT)}
        self._any_rank_has_some = bool(reach.large or elsewhere)
        for place, x in (reach.data | reach.with_objects).items() if elsewhere else ():
            path = f"{place[0]}.{place[1]}"
            can_move = interception.can_intercept(x) and place not in with_graph
            if can_move and f"{LENT}{path}" in elsewhere:
                reach.data.pop(place, None)
                reach.large[path] = x
                reach.places[path] = place
        outlines = {path: Outline.of(x) for path, x in reach.large.items()}
        return Catalog(os.urandom(8).hex() if outlines else "", outlines, reach.places)

    def borrow(self, catalog: Catalog, is_own: bool, device: torch.device) -> dict[Place, Any]:
        """Prepares the lender's turn. Returns new containers for those that this rank lacks."""
        owner, group, timeout = self.lender
        if owner in self._turns or not self._any_rank_has_some:
            return self._stand_ins.get(owner, {})
        channel = EntryChannel(catalog.name, group, timeout) if group else None
        save = functools.partial(_save_for, self._save, owner)
        turn = self._turns[owner] = LentContainers(save, self._reach, channel, is_own, device)
        stand_ins = self._stand_ins[owner] = {}
        for path, outline in catalog.outlines.items():
            x = self._reach.large.get(path)
            if not outline.fits(x) and path in catalog.places:
                x = stand_ins[catalog.places[path]] = outline.new()
            if outline.fits(x):
                turn.add(path, x, path, is_shared=True)
        for path, x in self._reach.large.items():
            turn.add(f"{path} of this rank", x, path, is_shared=False)
        return stand_ins

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Surrounds a pass of the lender's turn. Collective."""
        turn = self._turns.get(self.lender.owner)
        if turn is None:
            yield
            return
        with turn.answering(), turn.in_pass():
            yield
            if self.lender.group:
                self.lender.group.numbers(0)  # after it, no rank has a question

    def notes(self) -> set[str]:
        """Returns what the next call must know of the containers that passes have read whole."""
        notes = {x for x in self._notes if x.startswith(_READ_TWICE)}
        for turn in self._turns.values():
            for path in turn.read_whole:
                notes.add((_READ_TWICE if _READ_ONCE + path in self._notes else _READ_ONCE) + path)
        return notes


def _save_for(save: Save, owner: int, path: str, x: object, target: object) -> None:
    save(f"{LENT}{owner} {path}", x, target)
