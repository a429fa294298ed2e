"""The nodes of `seqsync-run`. They meet in a store that node 0 serves for the whole run.

Each node stores the address and public key of its daemon. A node that returns has a new key, so
all daemons restart with the new list. A thread uses the store, which can block in an outage.
"""

from __future__ import annotations

import json
import math
import os
import socket
import threading
import time
from typing import Any

from seqsync._launching import launch
from seqsync._launching.admission import Admission
from seqsync._launching.identity import Identity
from seqsync._launching.rendezvous import master_store
from seqsync.errors import Error

POLL_SECONDS = 0.5


class Nodes(Admission):
    """Starts this node's daemon once all nodes have come.

    Attributes:
        supervisor: The connection to the daemon's supervisor.
        members: The newest description of each node.
        returned: Whether the job had started before this node came.
        state: What node 0 tells the others. It changes only by assignment.
        report: What this node tells node 0. Likewise.
        problem: Why this node is no longer part of the run, or "".
    """

    def __init__(
        self, rank: int, count: int, workers: int, identity: Identity, port: int | None
    ) -> None:
        super().__init__(rank, count, identity, port)
        self._all = list(range(count))
        self.state: dict[str, Any] = {}
        self.report: dict[str, Any] = {}
        self.problem = ""
        self._beats: dict[int, tuple[Any, float]] = {}  # with the time of their last change
        self._leaving = threading.Event()
        self._left = threading.Event()
        self._check(workers)
        if rank > 0:
            self._claim()
        self.returned = count > 1 and self._peek("state") is not None
        hosts = list(self._gather("host", self.describe(), self._all).values())
        address = launch.listening_address(hosts, rank) if count > 1 else None
        settings = self._settings(rank, address)
        self.supervisor = launch.start_supervisor()
        self.own = self._ask(settings | {"restarts": True}) | {"workers": workers}
        self.members = list(self._gather("node", self.own, self._all).values())
        if self.returned:
            self.store.add("seqsync/run/returns", 1)
        self._ask(self.members)
        if rank == 0:
            self._beats = dict.fromkeys(self._all[1:], (None, time.monotonic()))
        if count > 1:
            threading.Thread(target=self._watch, daemon=True).start()

    def _check(self, workers: int) -> None:
        if self.world_size == 1:
            return
        count = self._gather("count", self.world_size, [0])[0]
        if count != self.world_size:
            raise Error(f"--nnodes is {self.world_size} here and {count} on node 0", "CONFIG")
        has_begun = self._peek("state") is not None
        if has_begun and (before := self._peek(f"node/{self.rank}")["workers"]) != workers:
            text = f"--nproc-per-node is {workers}, but node {self.rank} began with {before}"
            raise Error(text, "CONFIG")

    def _ask(self, request: Any) -> dict[str, Any]:
        answer: dict[str, Any] = launch.ask(self.supervisor, request)
        if "error" in answer:
            text = f"the daemon cannot start on {socket.gethostname()}: {answer['error']}"
            raise Error(text, "UNREACHABLE")
        return answer

    def restart_daemon(self, members: list[dict[str, Any]]) -> None:
        self.supervisor.sendall(json.dumps(members).encode() + b"\n")

    def reports(self, seconds: float = math.inf) -> list[dict[str, Any]]:
        """On node 0: those of the other nodes that were heard within `seconds`."""
        now = time.monotonic()
        return [beat or {} for beat, at in [*self._beats.values()] if now < at + seconds]

    def leave(self) -> None:
        """Tells node 0 not to wait for this node."""
        self._leaving.set()
        if self.world_size > 1 and not self.problem:
            self._left.wait(4 * POLL_SECONDS)

    def _watch(self) -> None:
        returns = 0
        while not self._left.is_set() and not self.problem:
            leaving = self._leaving.is_set()
            try:
                self.store = self.store or self._reconnect()
                if self.store:
                    returns = self._exchange(returns, leaving)
                    if leaving:
                        self._left.set()
            except RuntimeError:
                self.store = None
            if self._leaving.wait(POLL_SECONDS) and leaving:
                self._left.set()

    def _reconnect(self) -> Any:
        place = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        try:
            socket.create_connection(place, 5).close()
        except ConnectionRefusedError:
            self.problem = "the launcher of node 0 has ended"
            return None
        except OSError:
            return None
        return master_store(*place, self.rank, self.timeout)

    def _exchange(self, returns: int, leaving: bool) -> int:
        """Returns how often a node has returned."""
        if self._peek(f"node/{self.rank}") != self.own:
            self.problem = f"node 0 has restarted, or another launcher is node {self.rank} now"
            return returns
        if self.rank == 0:
            self._set("state", self.state)
            for node in self._all[1:]:
                beat = self._peek(f"beat/{node}")
                if beat != self._beats[node][0]:
                    self._beats[node] = beat, time.monotonic()
        else:
            self.state = self._peek("state") or {}
            self._beat(self.report | {"left": leaving})
        now: int = self.store.add("seqsync/run/returns", 0)
        if now != returns:
            self.members = [self._peek(f"node/{node}") for node in self._all]
        return now
