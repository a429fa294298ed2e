"""Checks that environment variables have reached all ranks with the same values."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from typing import Any

from seqsync._launching.rendezvous import Rendezvous, distributed, group_store
from seqsync.errors import Error


def check(name: str, values: dict[str, str]) -> None:
    """Compares the `values` of variables, of which every rank has set `name`.

    It is collective over the default process group.
    """
    dist = distributed()
    if dist is None:
        return
    ranks = VariableCheck(name, dist).exchange(values)
    first = ranks[0]
    for variable in values:
        for rank, other in enumerate(ranks):
            if other[variable] != first[variable]:
                raise Error(
                    f"{variable} is {_shown(first[variable])} on rank 0 ({first['host']}) but "
                    f"{_shown(other[variable])} on rank {rank} ({other['host']}); set the same "
                    "value on all nodes",
                    "CONFIG",
                )


def _shown(value: str) -> str:
    return repr(value) if value else "not set"


class VariableCheck(Rendezvous):
    """Uses the store, since a rank without the variable would be in another collective."""

    def __init__(self, name: str, dist: Any) -> None:
        size = dist.get_world_size()
        super().__init__(dist.get_rank(), size, dist.PrefixStore(name, group_store(size)), None)
        self._name = name

    def exchange(self, values: dict[str, str]) -> list[dict[str, str]]:
        nonce = os.urandom(6).hex()
        ranks = self._meet({"nonce": nonce, "host": socket.gethostname(), **values})
        self._part()
        return ranks

    def _until(self, ready: Callable[[], Any], what: Callable[[], str]) -> Any:
        hint = f"check that their nodes have {self._name} set and seqsync installed"
        return super()._until(ready, lambda: f"{what()}; {hint}")
