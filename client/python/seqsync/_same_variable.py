"""Checks that an environment variable has reached all ranks with one value."""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Callable
from typing import Any

from seqsync._rendezvous import Rendezvous, distributed, group_store
from seqsync.errors import Error


@functools.lru_cache(maxsize=1)
def check(name: str, value: str) -> None:
    """Collective over the default process group, until it has succeeded once."""
    dist = distributed()
    if dist is None:
        return
    ranks = _Comparison(name, dist).exchange(value.strip())
    first = ranks[0]
    for rank, other in enumerate(ranks):
        if other["value"] != first["value"]:
            raise Error(
                f"{name} is {first['value']!r} on rank 0 ({first['host']}) but {other['value']!r} "
                f"on rank {rank} ({other['host']}); set the same value on all nodes",
                "CONFIG",
            )


class _Comparison(Rendezvous):
    """Uses the store, since a rank without the variable would be in another collective."""

    def __init__(self, name: str, dist: Any) -> None:
        size = dist.get_world_size()
        super().__init__(dist.get_rank(), size, dist.PrefixStore(name, group_store(size)), None)
        self._name = name

    def exchange(self, value: str) -> list[dict[str, str]]:
        nonce = os.urandom(6).hex()
        ranks = self._meet({"nonce": nonce, "host": socket.gethostname(), "value": value})
        self._part()
        return ranks

    def _until(self, ready: Callable[[], Any], what: Callable[[], str]) -> Any:
        hint = f"check that their nodes have {self._name} set and seqsync installed"
        return super()._until(ready, lambda: f"{what()}; {hint}")
