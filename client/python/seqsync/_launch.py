"""Starts one private daemon per node where no daemon is running, or names a run on shared daemons.

The ranks meet in a torch.distributed store. The lowest rank of each node starts a supervisor
(_supervisor.py), which owns the daemon. Every local rank stays connected to the supervisor.
"""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import ipaddress
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from seqsync import _waits
from seqsync._library import NATIVE
from seqsync._messages import TIMEOUT_SETTING
from seqsync.errors import Error

TIMEOUT = 30 * 60
_UNITS = {  # As in proto/duration.h.
    "ns nsec": 1e-9,
    "us usec \u00b5s \u03bcs": 1e-6,
    "ms msec": 1e-3,
    "s sec second seconds": 1,
    "min m minute minutes": 60,
    "h hr hour hours": 3600,
    "d day days": 86400,
}
_SUPERVISOR_SECONDS = 120
_EXIT_SECONDS = 10
_STORE_SECONDS = 10
_LOOPBACK = "127.0.0.1"
_MIXED_SECONDS = 3  # for all ranks to read the error before the store's process exits
# Keys: a host that waits for private daemons, and the same from a rank that has a shared daemon.
_PRIVATE, _MIXED = "seqsync/private", "seqsync/mixed"

_lock = threading.Lock()
_daemon = (0, b"")  # The largest world that has private daemons, and this node's socket.
_run_ids: dict[int, bytes] = {}  # By world size.
_masters: list[Any] = []  # At most one: the store for the states of waiting ranks, or its error.
_connections: list[socket.socket] = []
_supervisors: list[subprocess.Popen[bytes]] = []


def distributed() -> Any:
    """torch.distributed if it is initialized, else None."""
    dist = sys.modules.get("torch.distributed")
    return dist if dist and dist.is_available() and dist.is_initialized() else None


def is_listening(path: bytes, kind: int = socket.SOCK_SEQPACKET) -> bool:
    """Whether a process has the socket `path`, even one that refuses this user."""
    with socket.socket(socket.AF_UNIX, kind) as probe:
        probe.setblocking(False)
        with contextlib.suppress(PermissionError, BlockingIOError):
            try:
                probe.connect(path)
            except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
                return False
    return True


def private_daemon(rank: int, world_size: int, store: Any, timeout: float | None) -> bytes:
    """The socket of this node's private daemon. Collective when it starts the daemons."""
    global _daemon
    with _lock:
        if world_size > _daemon[0]:
            before = len(_connections)
            try:
                directory = Rendezvous(rank, world_size, store, timeout).run()
            except BaseException as error:
                release(keep=before)
                if isinstance(error, Error) or not isinstance(error, OSError | RuntimeError):
                    raise
                raise Error(f"cannot start private daemons: {error}", "UNREACHABLE") from error
            _daemon = (world_size, os.fsencode(f"{directory}/seqsync.sock"))
        return _daemon[1]


def run_name(launcher: bytes, rank: int, size: int, store: Any, timeout: float | None) -> bytes:
    """`launcher` with a random ID that tells this run from others on shared daemons. Collective.

    Launchers give different runs one name, and the ranks of one run can spell MASTER_ADDR
    differently. So the ranks of a run are those that meet in one store.
    """
    if size == 1 or os.environ.get("SEQSYNC_JOB"):
        return launcher
    with _lock:
        if store is not None or size not in _run_ids:
            # The name of a step of srun or a run of mpirun is unique.
            needs_master = launcher == b"default" or "RANK" in os.environ
            store = _group_store(size) if store is None else store
            if store is None and not (needs_master and os.environ.get("MASTER_ADDR")):
                return launcher + _run_ids.setdefault(size, b"")
            try:
                _run_ids[size] = b"-" + Rendezvous(rank, size, store, timeout).run_id().encode()
            except (OSError, RuntimeError) as error:
                raise Error(
                    f"{error}; on shared daemons, ranks meet in a store unless each run has a "
                    "SEQSYNC_JOB of its own",
                    error.code if isinstance(error, Error) else "UNREACHABLE",
                ) from error
        return launcher + _run_ids[size]


def _mixed(hosts: str) -> Error:
    return Error(
        f"CONFIG: no daemon runs on {hosts}, while other ranks of this run use their node's; "
        "start seqsyncd there, or stop it on all nodes",
        "CONFIG",
    )


def check_daemons(store: Any, seen: list[Any]) -> None:
    """For a rank that waits at a shared daemon: raises if another one waits for private daemons.

    `seen` is the caller's memory between calls. Only a value that changes is of this attempt.
    """
    if store.check([_PRIVATE]):
        value = json.loads(store.get(_PRIVATE))
        if seen and seen != value:
            store.set(_MIXED, json.dumps(value))
            time.sleep(_MIXED_SECONDS)
            raise _mixed(value[0])
        seen[:] = value


class _Folder:
    """A store in the directory of `seqctl run`, which removes it."""

    def __init__(self, path: str) -> None:
        self._path = path

    def _file(self, key: str) -> Path:
        return Path(self._path, key.replace("/", "+"))

    def set(self, key: str, value: str) -> None:
        new = self._file(f"new{threading.get_native_id()}")
        new.write_text(value)
        new.replace(self._file(key))

    def get(self, key: str) -> bytes:
        return self._file(key).read_bytes()

    def check(self, keys: list[str]) -> bool:
        return all(self._file(key).exists() for key in keys)


def wait_store(rank: int, size: int, given: Any, elastic: bool) -> Any:
    """The store in which waiting ranks share their states, or None while rank 0 does not serve it.

    Raises `Error` if the launch has none. The store of a process group is not kept, since the next
    group on its port would find the keys of this one.
    """
    if folder := os.environ.get("SEQSYNC_RUN_DIR"):
        return _Folder(folder)
    if elastic or (given is None and "torch.distributed" not in sys.modules):
        raise Error("the ranks have no store", "CONFIG")
    group = _group_store(size)
    if (store := given if group is None else group) is not None:
        return _innermost(store)
    if not _masters:
        try:
            if (store := _master_store(*_master(size), rank, _STORE_SECONDS)) is None:
                return None
            _masters.append(store)
        except RuntimeError as error:  # PyTorch would log each further attempt.
            _masters.append(str(error))
    if isinstance(_masters[0], str):
        raise Error(_masters[0], "CONFIG")
    return _masters[0]


def _innermost(store: Any) -> Any:
    """`store` without the prefixes of process groups."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return store


def _group_store(world_size: int) -> Any:
    """The store of the default process group, if that has `world_size` ranks."""
    if (dist := distributed()) and dist.get_world_size() == world_size:
        from seqsync.torch._compat import default_store

        return default_store()
    return None


def release(keep: int = 0) -> None:
    """Disconnects from the supervisors. The last rank of a node waits for the cleanup."""
    while len(_connections) > keep:
        with _connections.pop() as connection, contextlib.suppress(OSError):
            connection.settimeout(_EXIT_SECONDS)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass
    if _daemon[1] and not keep:
        directory = os.path.dirname(_daemon[1])
        if not is_listening(directory + b"/notify", socket.SOCK_DGRAM):  # A killed supervisor.
            shutil.rmtree(directory, ignore_errors=True)


def ask(supervisor: socket.socket, request: Any) -> Any:
    """Sends one line of JSON and reads one. A failure is returned as {"error": text}."""
    try:
        supervisor.sendall(json.dumps(request).encode() + b"\n")
        with supervisor.makefile("rb") as lines:
            return json.loads(lines.readline())
    except (OSError, ValueError) as error:
        return {"error": f"its supervisor does not answer: {error}"}


def start_supervisor() -> socket.socket:
    ours, theirs = socket.socketpair()
    _connections.append(ours)
    ours.settimeout(_SUPERVISOR_SECONDS)
    command = [sys.executable, "-I", "-S", str(Path(__file__).with_name("_supervisor.py"))]
    with theirs:
        # In its own session, it survives the signals that go to this rank's process group.
        _supervisors.append(
            subprocess.Popen(
                command,
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
        )
    return ours


def _address_towards(host: str) -> str:
    """This node's address on the route to `host`, or "". Sends no packet."""
    with contextlib.suppress(OSError):
        for family, kind, _, _, address in sorted(
            socket.getaddrinfo(host, 1, 0, socket.SOCK_DGRAM)
        ):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
    return ""


def _is_public(address: str) -> bool:
    return bool(address) and not ipaddress.ip_address(address).is_loopback


def own_address() -> str:
    """At which the other nodes of the launch reach this one, or "" if that is unknown."""
    master = os.environ.get("MASTER_ADDR", "")
    return address if master and _is_public(address := _address_towards(master)) else master


def _join_timeout() -> float:
    """SEQSYNC_JOIN_TIMEOUT in seconds. The library reports an invalid value."""
    terms = re.findall(r"(\d*\.?\d+)\s*([^\d.\s]+)", os.environ.get("SEQSYNC_JOIN_TIMEOUT", ""))
    units = {name: factor for names, factor in _UNITS.items() for name in names.split()}
    return sum(float(number) * units.get(unit.lower(), 0) for number, unit in terms) or TIMEOUT


def _master(world_size: int) -> tuple[str, int]:
    host, port = os.environ.get("MASTER_ADDR"), os.environ.get("MASTER_PORT", "29500")
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise Error(
            f"{world_size} ranks need MASTER_ADDR (the host of rank 0; now {host!r}) and "
            f"MASTER_PORT (now {port!r}) to find each other; set these, or launch with torchrun "
            f"or seqctl run; if the other nodes run seqsyncd, start it on {socket.gethostname()}",
            "CONFIG",
        )
    return host, int(port)


def _master_store(host: str, port: int, rank: int, timeout: float) -> Any:
    """The store that torchrun or else rank 0 serves, or None while it is not up."""
    try:
        from torch.distributed import TCPStore  # type: ignore[attr-defined]
    except ImportError as error:
        raise Error(f"several ranks need PyTorch or seqctl run: {error}", "CONFIG") from error
    serves = rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    if serves:
        host = _LOOPBACK  # With a name that does not resolve, TCPStore would block.
    else:
        try:
            socket.create_connection((host, port), 1).close()
        except OSError:
            return None
    limit = datetime.timedelta(seconds=min(max(timeout, _STORE_SECONDS), TIMEOUT))
    return TCPStore(host, port, None, serves, limit, wait_for_workers=False, multi_tenant=True)


class Rendezvous:
    """One meeting of the ranks in a store, as one rank takes part in it."""

    noun = "rank"

    def __init__(self, rank: int, world_size: int, store: Any, timeout: float | None) -> None:
        self.rank, self.world_size, self.timeout = rank, world_size, timeout or _join_timeout()
        self.setting = TIMEOUT_SETTING if timeout else "SEQSYNC_JOIN_TIMEOUT"
        self.deadline = time.monotonic() + self.timeout
        self.watch: Callable[[], None] = lambda: None  # runs twice a second in a long wait
        self.store = store if store is not None or world_size == 1 else self._default_store()
        self.prefix = ""

    def _until(self, ready: Callable[[], Any], what: Callable[[], str]) -> Any:
        """Polls, because a wait inside the store would not see Ctrl-C."""
        pause, start, due = 0.002, time.monotonic(), _waits.LOG_SECONDS
        watched, me = 0.0, f"{self.noun} {self.rank}"
        while not (result := ready()):
            if (waited := time.monotonic() - start) >= due:
                _waits.log.warning("seqsync: %s has waited %.0f s for %s", me, waited, what())
                due = 2 * waited
            if waited > watched + _waits.POLL_SECONDS:
                watched = waited
                self.watch()
            if time.monotonic() > self.deadline:
                text = f"TIMEOUT: {me} waited {self.timeout:g} s for {what()}"
                raise Error(f"{text}; raise {self.setting} to wait longer", "TIMEOUT")
            time.sleep(pause := min(pause * 1.5, 0.1))
        return result

    def _default_store(self) -> Any:
        if (store := _group_store(self.world_size)) is not None:
            return store
        host, port = _master(self.world_size)
        return self._until(
            lambda: _master_store(host, port, self.rank, self.timeout),
            lambda: f"{self.noun} 0 to serve the store at MASTER_ADDR:MASTER_PORT, {host}:{port}",
        )

    def _set(self, key: str, value: Any) -> None:
        self.store.set(f"seqsync/{self.prefix}{key}", json.dumps(value))

    def _peek(self, key: str) -> Any:
        key = f"seqsync/{self.prefix}{key}"
        return json.loads(self.store.get(key)) if self.store.check([key]) else None

    def _gather(self, key: str, value: Any, ranks: list[int]) -> dict[int, Any]:
        """The `value` of each of `ranks`."""
        if self.world_size == 1:
            return {0: value}
        if self.rank in ranks:
            self._set(f"{key}/{self.rank}", value)
        values: dict[int, Any] = {}

        def complete() -> bool:
            values.update(
                (r, v) for r in ranks if r not in values and (v := self._peek(f"{key}/{r}"))
            )
            return len(values) == len(ranks)

        self._until(
            complete, lambda: f"{self.noun}s {sorted({*ranks} - {*values})} to start seqsync"
        )
        return dict(sorted(values.items()))

    def _meet(self, me: dict[str, str]) -> list[dict[str, str]]:
        """Every rank's `me`. Sets a key prefix that no earlier attempt has used.

        torchrun keeps its store over restarts, and its restart count can differ between nodes. So
        rank 0 draws the prefix, and a rank accepts a list only if that has the rank's own nonce.
        """
        if self.rank == 0:
            if self.world_size == 1:
                return [me]
            self._set("attempt", me["nonce"])
            self.prefix = f"{me['nonce']}/"
            ranks = list(self._gather("rank", me, list(range(self.world_size))).values())
            self._set("ranks", ranks)
            return ranks

        def accepted() -> Any:
            self.prefix = ""
            self.prefix = f"{self._peek('attempt')}/"
            self._set(f"rank/{self.rank}", me)
            ranks = self._peek("ranks")
            return ranks if ranks and me in ranks else None

        def missing() -> str:
            absent = [r for r in range(self.world_size) if not self._peek(f"rank/{r}")]
            # The keys of an earlier attempt mean that rank 0 has not begun this one.
            return f"ranks {absent or [0]} to start seqsync"

        return list(self._until(accepted, missing))

    def _describe(self) -> dict[str, str]:
        store = _innermost(self.store)
        host = getattr(store, "host", None)
        master = host if host and host != _LOOPBACK else os.environ.get("MASTER_ADDR", host)
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        network = f"{boot} {os.readlink('/proc/self/ns/net')}"
        files = f"{os.readlink('/proc/self/ns/mnt')} {os.getuid()}"
        return {
            "nonce": os.urandom(8).hex(),
            "host": socket.gethostname(),
            "network": network,
            "node": f"{network} {files} {os.environ.get('GROUP_RANK')}",
            "address": _address_towards(master or socket.gethostname()) if store else "",
        }

    def _address(self, ranks: list[dict[str, str]]) -> str:
        """The address at which this node's daemon listens, or "" if none is known."""
        if chosen := os.environ.get("SEQSYNC_ADDRESS"):
            return chosen
        if len({r["network"] for r in ranks}) == 1:
            return _LOOPBACK
        # On the host that MASTER_ADDR names, the name often resolves to a loopback address.
        public = [r["address"] for r in [ranks[self.rank], *ranks] if _is_public(r["address"])]
        return _address_towards(public[0]) if public else ""

    def _part(self) -> None:
        if self.rank == 0:  # Its process may serve the store.
            self._gather("done", True, list(range(self.world_size)))
        else:
            self._set(f"done/{self.rank}", True)

    def run_id(self) -> str:
        """A random text that all ranks get."""
        ranks = self._meet({"nonce": os.urandom(6).hex()})
        self._check_kinds(ranks)
        self._part()
        return ranks[0]["nonce"]

    def _check_kinds(self, ranks: list[dict[str, str]]) -> None:
        """Raises if only some of `ranks` have described a node for a private daemon."""
        private = [rank for rank in ranks if "node" in rank]
        if 0 < len(private) < len(ranks):
            self._part()
            raise _mixed(", ".join(sorted({rank.get("host", "a node") for rank in private})))

    def _watch_for_shared(self) -> None:
        """The counterpart of `check_daemons`, for ranks with shared daemons that do not meet."""
        store = _innermost(self.store)

        def read() -> Any:
            return json.loads(store.get(_MIXED)) if store.check([_MIXED]) else None

        def watch() -> None:
            store.set(_PRIVATE, json.dumps([socket.gethostname(), os.urandom(6).hex()]))
            if (value := read()) != before:
                time.sleep(_MIXED_SECONDS)
                raise _mixed(value[0])

        if store is not None:
            before, self.watch = read(), watch

    def _settings(self, node: int, address: str | None) -> dict[str, Any]:
        """The first request to a supervisor."""
        return {
            "program": str(NATIVE / "bin" / "seqsyncd"),
            "node": node,
            "address": address,
            "timeout": TIMEOUT,
            "launcher": os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None,
            "restarts": False,
        }

    def run(self) -> str:
        """Returns the directory of this node's daemon once all daemons are ready."""
        self._watch_for_shared()
        ranks = self._meet(self._describe())
        self.watch = lambda: None
        self._check_kinds(ranks)
        first = {r["node"]: i for i, r in reversed(list(enumerate(ranks)))}
        leaders, leader = sorted(first.values()), first[ranks[self.rank]["node"]]
        supervisor = start_supervisor() if self.rank == leader else None
        address = self._address(ranks) if len(leaders) > 1 else None
        request = self._settings(leaders.index(leader), address)
        nodes = results = self._gather("node", supervisor and ask(supervisor, request), leaders)
        if not any("error" in node for node in nodes.values()):
            members = list(nodes.values())
            results = self._gather("ready", supervisor and ask(supervisor, members), leaders)
        failures = [(r, result["error"]) for r, result in results.items() if "error" in result]
        if not failures and not supervisor:
            _connections.append(socket.socket(socket.AF_UNIX))
            _connections[-1].connect(f"{nodes[leader]['directory']}/supervisor.sock")
        self._part()
        for rank, text in failures:
            raise Error(f"the private daemon of rank {rank} cannot start: {text}", "UNREACHABLE")
        return str(nodes[leader]["directory"])


def _after_fork() -> None:
    global _daemon, _lock
    _daemon, _lock = (0, b""), threading.Lock()
    _run_ids.clear()
    while _masters:  # Its destructor would stop the parent's server.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(_masters.pop()))
    while _connections:
        _connections.pop().close()


os.register_at_fork(after_in_child=_after_fork)
