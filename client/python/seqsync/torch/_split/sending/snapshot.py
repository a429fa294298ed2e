"""Saves the state of a model, puts another rank's in its place, and undoes what a pass changes.

    snapshot = StateSnapshot({"norm": vars(norm), "norm.mean": norm.running_mean})
    with snapshot.installed(owners_view) as swap:
        norm(x)
    edits = snapshot.edits(owners_view, swap.end)   # only the owner applies them

Note [Lending state]
Under DDP, each rank has its own attributes and buffers, which a call may read and write. Ranks
that compute a call together must all read the values of its owner, and only the owner may keep the
changes. That takes these steps:

    save      `StateSnapshot` reads mutable objects. Each has the same path on all ranks.
    compare   `differing` finds the places at which the ranks have different values.
    send      `packing.broadcast` gives the owner's values to the others.
    install   Its method `installed` or `load` writes them into this rank's objects.
    undo      The end of `installed` puts this rank's values back.

_split/state/saved.py chooses the objects: all that the model's code can reach.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from seqsync.torch._core.consistency.descriptions import describe
from seqsync.torch._core.structure import leaves_of
from seqsync.torch._split.sending import contents
from seqsync.torch._transport.group import Group

View = dict[str, Any]  # contents by path; where it has none, those of the snapshot count
Edits = dict[str, contents.Edit]  # by path


class Swap(NamedTuple):
    """A swap holds the states before and after a pass."""

    own: View  # the state of this rank's script, which is put back afterwards
    end: View  # the state that the pass has left; it is empty until then


class StateSnapshot:
    """A snapshot holds some mutable objects by path, and the contents that they once had."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self.containers: dict[str, Any] = {}
        self.opaque: dict[str, Any] = {}  # tensors, arrays and random generators
        self.saved: View = {}
        for path, x in objects.items():
            if type(x) is dict:  # as most are, of thousands
                self.containers[path] = x
                self.saved[path] = x.copy()
            else:
                self.add(path, x, contents.read(x))

    def add(self, path: str, x: object, saved: Any) -> None:
        """Adds the object `x`, whose contents the caller has `saved` earlier."""
        objects = self.opaque if contents.is_opaque(x) else self.containers
        objects[path] = x
        self.saved[path] = saved

    def add_from(self, other: StateSnapshot, paths: Iterable[str]) -> None:
        """Adds those of `paths` that `other` has, with the contents that it has saved."""
        for path in paths:
            if path in other.saved:
                self.add(path, other.object_at(path), other.saved[path])

    def object_at(self, path: str) -> Any:
        return self.opaque[path] if path in self.opaque else self.containers[path]

    def contents_in(self, view: View, path: str) -> Any:
        return view.get(path, self.saved[path])

    def changes(self, with_opaque: bool = True) -> View:
        """Returns the present contents of the changed containers, and of all opaque objects."""
        opaque = self.opaque if with_opaque else {}
        view = {path: contents.read(x) for path, x in opaque.items()}
        paths = list(self.containers)
        containers = list(self.containers.values())
        for i in contents.changed(containers, [self.saved[path] for path in paths]):
            view[paths[i]] = contents.read(containers[i])
        return view

    def edits(self, start: View, end: View) -> Edits:
        """Returns what turns the containers of `start` into those of `end`, sorted by path."""
        paths = sorted((start.keys() | end.keys()) - self.opaque.keys())
        return {
            path: contents.ordered_edit_between(
                self.contents_in(start, path), self.contents_in(end, path)
            )
            for path in paths
        }

    def load(self, view: View, changed: Iterable[str] = ()) -> None:
        """Writes `view` into its objects, and the saved contents into the other `changed` ones."""
        for path in dict.fromkeys([*changed, *view]):
            contents.write(self.object_at(path), self.contents_in(view, path))

    @contextlib.contextmanager
    def installed(
        self,
        view: View,
        with_opaque: bool = True,
        before_undo: Callable[[Swap], None] | None = None,
    ) -> Iterator[Swap]:
        """Puts `view` in place for a pass, and afterwards the script's present state again.

        Args:
            view: The state with which the pass begins.
            with_opaque: If false, the pass works on the script's own tensors and generators.
            before_undo: Runs after the pass, even a failed one. A change that it copies from
                `Swap.end` to `Swap.own` is not undone.
        """
        if not with_opaque:
            view = {path: x for path, x in view.items() if path in self.containers}
        swap = Swap(own=self.changes(with_opaque), end={})
        self.load(view, changed=swap.own)
        try:
            yield swap
        finally:
            swap.end.update(self.changes(with_opaque))
            if before_undo:
                before_undo(swap)
            self.load(swap.own, changed=swap.end)


def descriptions_of(values: Mapping[Any, object]) -> dict[Any, str]:
    """Returns a text for each of `values`, which is the same on ranks that have equal values."""
    texts: list[list[str]] = [[] for _ in values]
    # Inside a tuple, a scalar is a leaf of its own even in a long list.
    leaves = leaves_of([(x,) for x in values.values()]) if values else []
    for path, description in describe(leaves).items():
        number, _, rest = path.partition(".")
        texts[int(number)].append(f"{rest}: {description.text}")
    return {name: ", ".join(each) for name, each in zip(values, texts, strict=True)}


def differing(group: Group, descriptions: Mapping[Any, object]) -> set[Any]:
    """Returns the places that the ranks describe differently, or that some lack. Collective.

    If there are none, the ranks exchange only one checksum.
    """
    own = {place: zlib.crc32(str(text).encode()) for place, text in descriptions.items()}
    if not group.compare(state=own):
        return set()
    by_rank = [set(theirs.items()) for theirs in group.objects(own)]
    return {place for place, _ in set.union(*by_rank) - set.intersection(*by_rank)}
