"""Notices that an attribute leads to another module or weight on each rank.

    model.active = [model.heads[task]]      # or a bound method, a submodule, or a tied weight

A turn cannot lend that choice, so the call's layers take the turns.
"""

from __future__ import annotations

from seqsync.torch._split.state.paths import shown
from seqsync.torch._split.state.uses import Uses
from seqsync.torch._transport.group import Group


class Links:
    """Holds the paths at which the search has met modules and weights."""

    def __init__(self) -> None:
        self.first: dict[int, str] = {}  # by the id of a weight, or of a module's attributes
        self.further: dict[str, int] = {}  # that id, by each other path

    def __repr__(self) -> str:
        """Is usually equal on all ranks."""
        return repr([(path, self.first.get(key)) for path, key in self.further.items()])

    def difference(self, group: Group, uses: Uses) -> str | None:
        """Says where the ranks reach different modules or weights, if they do. Collective.

        One rank may have further paths, as through its own average of the model. Those count only
        in attributes that the call names, of modules that all ranks have.
        """
        keys = {path: key for key, path in self.first.items()} | self.further
        named = {x: uses.owner(x) for x in self.further if uses.last_name(x) and uses.has_path(x)}
        all_keys, all_named = zip(*group.objects((keys, named)), strict=True)
        common = set.intersection(*map(set, all_keys))
        modules = {x.lstrip(".") for x in common}
        differing = {x for each in all_named for x, owner in each.items() if owner in modules}
        differing -= common

        # On each rank, the same paths must lead to one object.
        first, *others = (_synonyms(each, sorted(common)) for each in all_keys)
        for other in others:
            differing.update(*(first[x] & other[x] for x in common if first[x] != other[x]))
        if not differing:
            return None
        path = min(differing, key=lambda x: (x not in self.further, x))
        return f"{shown(path)} leads to another module or weight on some ranks"


def _synonyms(keys: dict[str, int], paths: list[str]) -> dict[str, set[str]]:
    """Returns for each of `paths` all those that lead to its object."""
    by_key: dict[int, set[str]] = {}
    for path in paths:
        by_key.setdefault(keys[path], set()).add(path)
    return {path: by_key[keys[path]] for path in paths}
