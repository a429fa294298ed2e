"""Finds the store of a run, and decides whether this launcher may be one of its nodes.

A launcher writes none of the run's keys until it has claimed its node rank. A stranger, or a second
launcher for a node that is alive, therefore cannot disturb the run.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
from typing import Any

from seqsync import _waits
from seqsync._launching import launch
from seqsync._launching.identity import DEFAULT_PORT, Identity
from seqsync._launching.rendezvous import STORE_SECONDS, master_store, other_run
from seqsync.errors import Error

SILENCE_SECONDS = 5.0  # without a heartbeat, after which a node may be replaced
_REMEDY = "give each run its own --master-port, and all nodes of one run the same --rdzv-id"


class Admission(launch.DaemonLaunch):
    """Joins a run as node `rank`, or raises. It sets MASTER_PORT, also if `port` is None."""

    noun = "node"

    def __init__(self, rank: int, count: int, identity: Identity, port: int | None) -> None:
        self._identity = identity
        self._host = os.environ["MASTER_ADDR"]
        self._ports = _ports(count, identity, port)
        os.environ["MASTER_PORT"] = str(self._ports[0])
        super().__init__(rank, count, None, None)
        self.prefix = "run/"
        self.inherited: dict[str, Any] = {}  # the progress that this node's last launcher reported

    @property
    def _place(self) -> str:
        return f"{self._host}:{os.environ['MASTER_PORT']}"

    def _default_store(self) -> Any:
        try:
            if self.rank == 0:
                return self._serve()
            return self._until(self._find, lambda: f"node 0 to serve the store at {self._place}")
        except Error:
            raise
        except RuntimeError as error:
            cause = str(error).partition("\n")[0]
            raise Error(f"cannot use the store at {self._place}: {cause}", "UNREACHABLE") from error

    def _serve(self) -> Any:
        for port in self._ports:
            os.environ["MASTER_PORT"] = str(port)
            try:
                store = master_store(self._host, port, 0, self.timeout)
            except Error as error:
                problem = error
                continue
            if port != self._ports[0]:
                _waits.log.warning("seqsync-run: this run uses --master-port %d", port)
            self._identity.own(store)
            return store
        raise problem

    def _find(self) -> Any:
        """Returns the run's store, or None while it is not up."""
        for port in self._ports:
            os.environ["MASTER_PORT"] = str(port)
            is_last = port == self._ports[-1]
            # Another run's store may close at any time.
            with contextlib.nullcontext() if is_last else contextlib.suppress(RuntimeError):
                store = master_store(self._host, port, self.rank, STORE_SECONDS)
                owner = store and Identity.of_store(store)
                if owner and self._may_join(owner, is_last):
                    return master_store(self._host, port, self.rank, self.timeout)
                if owner and is_last:
                    raise other_run(self._place, owner, self._identity, _REMEDY)
        return None

    def _may_join(self, owner: Identity, is_last_port: bool) -> bool:
        step = self._identity.step
        if step and step != owner.step and not is_last_port:
            return False  # Whatever its name: our srun has a node 0, which takes the next port.
        is_of_launcher = bool(owner.command)
        return is_of_launcher and self._identity.is_same_run(owner) is not False

    def _claim(self) -> None:
        """Takes this node rank. Of several launchers that try at once, one succeeds."""
        key = f"claim/{self.rank}"
        holder = self._peek(key)
        self._check_command(holder)
        if holder:
            self._wait_for_silence(holder)
        claim = {
            "command": self._identity.command,
            "host": socket.gethostname(),
            "nonce": os.urandom(8).hex(),
        }
        expected = json.dumps(holder) if holder else ""
        winner = self.store.compare_set(f"seqsync/{self.prefix}{key}", expected, json.dumps(claim))
        if json.loads(winner) != claim:
            raise self._taken(json.loads(winner))
        last = self._peek(f"beat/{self.rank}") or {}
        self.inherited = {"begun": last.get("begun"), "finished": last.get("finished")}
        self._beat({})
        self.watch = lambda: self._beat({})

    def _check_command(self, holder: dict[str, str] | None) -> None:
        """Without a name or a scheduler, a node must have the command of node 0 or its own last."""
        owner = Identity.of_store(self.store)
        assert owner
        command = self._identity.command
        if self._identity.is_same_run(owner) or command == owner.command:
            return
        if holder is None or command != holder["command"]:
            raise Error(
                f"the store at {self._place} belongs to a run with another command; if the nodes "
                "of one run have different arguments, give them all the same --rdzv-id, and "
                "otherwise give each run its own --master-port",
                "CONFIG",
            )

    def _wait_for_silence(self, holder: dict[str, str]) -> None:
        """Returns once the node's launcher has left or fallen silent. Raises if it is alive."""
        last = self._peek(f"beat/{self.rank}") or {}
        heard = time.monotonic()

        def is_gone() -> bool:
            nonlocal last, heard
            beat = self._peek(f"beat/{self.rank}") or {}
            if beat.get("left"):
                return True
            if beat != last:
                if beat.get("status") is None:  # otherwise it is stopping its workers
                    raise self._taken(holder)
                last = beat
                heard = time.monotonic()
            return time.monotonic() > heard + SILENCE_SECONDS

        self._until(is_gone, lambda: f"its earlier launcher on {holder['host']} to end")

    def _taken(self, holder: dict[str, str]) -> Error:
        return Error(
            f"node {self.rank} of the run at {self._place} is alive on {holder['host']}; check "
            "--node-rank, or give this run its own --master-port",
            "CONFIG",
        )

    def _beat(self, report: dict[str, Any]) -> None:
        self._set(f"beat/{self.rank}", self.inherited | report | {"beat": time.time()})


def _ports(count: int, identity: Identity, chosen: int | None) -> list[int]:
    """The ports at which node 0 may serve the store. It takes the first that is free."""
    if chosen:
        return [chosen]
    if count == 1:
        with socket.socket() as probe:
            probe.bind(("", 0))
            return [probe.getsockname()[1]]
    # The default comes first, since a node that joins from another job knows no other port.
    return [DEFAULT_PORT, identity.job_port] if identity.job else [DEFAULT_PORT]
