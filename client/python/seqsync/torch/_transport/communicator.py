"""The process groups of torch.distributed through which the ranks of a job exchange tensors.

NCCL gives all peers of a communicator as few channels as its slowest link has. So an exchange takes
a communicator of its own ranks. With two nodes and head groups of a node, rank 1 has these:

    0 1 2 3 4 5 6 7     collectives of all ranks
    0 1 2 3             heads, and whatever else stays in the node
      1       5         K/V between the head groups
    0 1 2 3 4 5 6 7     gradient buckets, so that attention does not wait for them

Each opens at its first use, and stays until the process ends. A size of head groups adds at most
two, and these sizes divide that of a node.
"""

from __future__ import annotations

import functools
import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import FileStore, PrefixStore, TCPStore  # type: ignore[attr-defined]

from seqsync import _nccl, _session
from seqsync._launching import launch as _launch
from seqsync._launching import local_store, rendezvous
from seqsync._launching.rendezvous import LOOPBACK
from seqsync._session import Session
from seqsync.errors import Error, warn
from seqsync.torch._internals import compat
from seqsync.torch._transport.gpu_threads import use_device
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.log import Log, LogEntry, Sum
from seqsync.torch._transport.memory import nccl_bytes
from seqsync.torch._transport.watch import GRACE_SECONDS, Watch

_ABORT_SECONDS = 60

_open: dict[tuple[Any, ...], Communicators | None] = {}
# By the type of device, the ranks in the whole run and the purpose. Jobs of different ranks share
# them, as when the node of one job is all of another.
_backends: dict[tuple[str, range, str], Any] = {}
_stores_of_script: list[Any] = []  # Their servers must outlive `destroy_process_group`.


class Bytes(NamedTuple):
    """This rank's side of an exchange among `ranks`."""

    ranks: range
    source: Tensor
    leaving: list[int]  # the number of bytes, for each of `ranks`
    result: Tensor
    arriving: list[int]


class Communicator:
    """One process group. Its methods start an operation, and return the function that waits."""

    def __init__(self, backend: Any, ranks: range, watch: Watch) -> None:
        self.backend = backend
        self.ranks = ranks  # in the job
        self.device = watch.device
        self._watch = watch

    def start(self, name: str, *arguments: Any) -> Callable[[], None]:
        """Starts the collective that is the method `name` of the backend."""
        return self._watch.start(self, functools.partial(getattr(self.backend, name), *arguments))

    def start_transfers(
        self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]
    ) -> Callable[[], None]:
        """Starts sends and receives of bytes, by the peer's rank in the job, as one batch.

        All ranks call this, also those without a peer.
        """
        if self.device.type == "cpu":
            return self._start_as_all_to_all(sends, receives)

        def launch() -> Any:
            if not (sends or receives):
                return None
            return compat.start_batch(
                self.backend,
                self.device,
                {self.ranks.index(peer): x for peer, x in sends.items()},
                {self.ranks.index(peer): x for peer, x in receives.items()},
            )

        return self._watch.start(self, launch)

    def _start_as_all_to_all(
        self, sends: Mapping[int, Tensor], receives: Mapping[int, Tensor]
    ) -> Callable[[], None]:
        """Gloo's sends and receives have no future, so no failure could end a wait for them."""
        nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
        sources = [sends.get(peer, nothing) for peer in self.ranks]
        targets = [receives.get(peer, nothing) for peer in self.ranks]
        leaving = list(map(len, sources))
        arriving = list(map(len, targets))
        arrived = nothing.new_empty(sum(arriving))
        options = dist.AllToAllOptions()
        wait = self.start("alltoall_base", arrived, torch.cat(sources), arriving, leaving, options)

        def finish() -> None:
            wait()
            for target, part in zip(targets, torch.split(arrived, arriving), strict=True):
                target.copy_(part)

        return finish


class Communicators:
    """All jobs of the same ranks share these, so that their collectives have one order."""

    def __init__(
        self,
        session: Session,
        device: torch.device,
        store: Any,
        networks: list[str],
        node_size: int,
        given: Any,
        is_world: bool,
        needs_network: bool,
    ) -> None:
        self.device = device
        self.watch = Watch(device, session)
        self.log = Log(store, device, self._make_with_zeros)
        self.holder: object | None = None  # may start buckets without an agreement of all ranks
        self.rank = session.rank
        self.ranks = range(session.world_size)
        first = session.rank - session.rank % node_size
        self.node = range(first, first + node_size)  # equally many on all ranks
        self._session = session
        self._store = store
        self._networks = networks  # of each rank
        self._given = given
        self._is_world = is_world
        self._needs_network = needs_network  # for any communicator of NCCL in this process
        self._openings = 0  # The store keeps the keys of earlier ones.
        self._opened: dict[tuple[range, str], Communicator] = {}

    @property
    def whole(self) -> Communicator:
        return self.of(self.ranks)

    def of(self, ranks: range, purpose: str = "exchanges") -> Communicator:
        """Returns the communicator of `ranks`, which include this one.

        The first call is collective: all ranks of the job pass their part of one partition.
        """
        if (ranks, purpose) not in self._opened:
            self._opened[ranks, purpose] = self._open(ranks, purpose)
        return self._opened[ranks, purpose]

    def forget_backends(self) -> None:
        """Makes the next use of each communicator open a new one. Collective."""
        self._opened.clear()
        self._openings += 1

    def is_open(self, ranks: range, purpose: str) -> bool:
        return (ranks, purpose) in self._opened

    def _make_with_zeros(self, missing: LogEntry | Sum) -> None:
        """Makes a collective that other ranks wait in, and whose result nobody will use."""
        if isinstance(missing, Sum):
            total = torch.zeros(missing.elements, dtype=missing.dtype, device=self.device)
            self.of(self.ranks, "buckets").start("allreduce", [total], dist.AllreduceOptions())()
            return
        _, launch, ranks, leaving, arriving = missing
        source = torch.zeros(sum(leaving), dtype=torch.uint8, device=self.device)
        launch(self, Bytes(ranks, source, leaving, source.new_empty(sum(arriving)), arriving))()

    def _open(self, ranks: range, purpose: str) -> Communicator:
        if self.device.type != "cuda":
            return Communicator(self._backend(ranks, purpose), ranks, self.watch)
        with torch.cuda.device(self.device):
            torch.cuda.empty_cache()  # NCCL allocates outside of PyTorch's cache
        before = _free_or_reserved(self.device)
        is_first = not any(key[0] == "cuda" for key in _backends)
        with _nccl.on_loopback() if is_first and not self._needs_network else nullcontext():
            communicator = Communicator(self._backend(ranks, purpose), ranks, self.watch)
            self._warm_up(communicator, purpose)
        nccl_bytes[self.device] += max(before - _free_or_reserved(self.device), 0)
        return communicator

    def _warm_up(self, communicator: Communicator, purpose: str) -> None:
        """Has NCCL allocate its buffers now. It does that at the first use of each connection.

        The first call also needs all ranks, of which later transfers may lack some.
        """
        ones = [1] * len(communicator.ranks)
        x = torch.zeros(len(ones), dtype=torch.float32, device=self.device)
        # Tokens move between any two ranks of a group. Buffers for all pairs of a large run would
        # take gigabytes, and the groups of `cp_size` share only weights and gradients.
        if purpose == "exchanges" and not (self._is_world and communicator.ranks == self.ranks):
            options = dist.AllToAllOptions()
            communicator.start("alltoall_base", torch.empty_like(x), x, ones, ones, options)()
        if communicator.ranks == self.ranks:  # the trees and rings of collectives
            communicator.start("allreduce", [x], dist.AllreduceOptions())()
            communicator.start("broadcast", [x], dist.BroadcastOptions())()

    def _backend(self, ranks: range, purpose: str) -> Any:
        if self._given and (ranks, purpose) == (self.ranks, "exchanges"):
            return self._given
        session = self._session
        in_run = range(session.first_rank + ranks[0], session.first_rank + ranks.stop, ranks.step)
        key = self.device.type, in_run, purpose
        if key not in _backends:
            name = f"{purpose} {ranks[0]} {ranks[-1]} {ranks.step} {self._openings}"
            store = PrefixStore(name, self._store)
            rank = ranks.index(self.rank)
            is_local = len({self._networks[x] for x in ranks}) == 1
            timeout = _timeout(session)
            _backends[key] = _new_backend(store, rank, len(ranks), timeout, self.device, is_local)
        return _backends[key]


def _free_or_reserved(device: torch.device) -> int:
    free, _ = torch.cuda.mem_get_info(device)
    return free + torch.cuda.memory_reserved(device)


def connect(
    group: Group, job: Job, device: torch.device, given: Any, is_world: bool
) -> Communicators | None:
    """None if the ranks cannot have any. `group` is that of the daemon's transport. Collective."""
    first = group.transport.first_rank
    key = device.type, first, group.size, given
    if key not in _open:
        if reason := _why_not(group, job, device):
            _open[key] = None
            warn(f"{reason}, so tensors are staged through host memory")
            return None
        session = Session(
            f"{device.type}{len(_open) if given else ''}.ranks{first}-{first + group.size - 1}",
            owner="a device collective",
            cp_size=job.session.cp_size,
        )
        session.ledger.close()  # its waits are no part of a deadlock of the script
        networks = group.objects(_launch.own_network())
        is_local = len(set(networks)) == 1
        needs_network = not (is_local and device.type == "cuda" and _is_only_user_of_nccl(group))
        store = _local_store(group, job) if is_local else _network_store(group, job)
        node_size = _node_size(group, job)
        _open[key] = Communicators(
            session, device, store, networks, node_size, given, is_world, needs_network
        )
    return _open[key]


def of_gpus(group: Group) -> Communicators | None:
    """Returns NCCL's communicators for the ranks of `group`, if they have connected."""
    ranks = "cuda", group.transport.first_rank, group.size
    return next((links for key, links in _open.items() if key[:3] == ranks), None)


def _why_not(group: Group, job: Job, device: torch.device) -> str | None:
    if device.type == "cpu":
        return None
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")  # for PyTorch 2.4, which has no UUID
    properties = torch.cuda.get_device_properties(device)
    mine = str(getattr(properties, "uuid", (job.node, visible, device.index)))
    gpus = group.objects(mine)
    first = group.transport.first_rank
    for rank, gpu in enumerate(gpus):
        if (other := gpus.index(gpu)) < rank:
            return (
                f"ranks {first + other} and {first + rank} share a GPU; give each its own with "
                'torch.cuda.set_device(int(os.environ["LOCAL_RANK"])) before the model is moved. '
                "NCCL cannot serve them"
            )
    return None if dist.is_nccl_available() else "this build of PyTorch has no NCCL"


def _node_size(group: Group, job: Job) -> int:
    """Returns the size of the largest equal blocks of ranks that each lie in one node."""
    nodes = group.numbers(job.node)
    return math.gcd(*(len(list(run)) for _, run in itertools.groupby(nodes)))


def _timeout(session: Session) -> timedelta:
    return timedelta(seconds=session.step_timeout + 6 * GRACE_SECONDS)  # ours comes first


def _is_only_user_of_nccl(group: Group) -> bool:
    """Returns whether no communicator of this process needs another host than that of `group`.

    NCCL takes one interface for all of them. A script with its own may reach beyond its ranks, as
    to a server that generates for it.
    """
    if dist.is_initialized() and "nccl" in dist.get_backend_config():
        return False
    size = _session.launched_ranks()[1]
    return size == group.size or rendezvous.is_on_one_host(size)


def _local_store(group: Group, job: Job) -> Any:
    """Returns a store without a port, for ranks on one host. Collective."""
    timeout = _timeout(job.session)
    name = os.urandom(8).hex()
    path = local_store.serve(name) if group.rank == 0 else None
    name = group.objects(name)[0]
    path = path or local_store.fetch(name, timeout.total_seconds())
    if not path:
        first = group.transport.first_rank
        raise Error(f"rank {first} does not serve its store; see its output", "UNREACHABLE")
    store = FileStore(path, -1)
    store.set_timeout(timeout)
    return store


def _network_store(group: Group, job: Job) -> Any:
    """Returns the store of the script or of its launcher, or else opens one. Collective."""
    timeout = _timeout(job.session)
    rank, size = _session.launched_ranks()
    store: Any = None
    if dist.is_initialized() and dist.get_world_size() >= size:
        store = rendezvous.innermost(compat.default_store())
    elif rendezvous.launcher_serves():
        store = rendezvous.run_store(rank, size, timeout.total_seconds())
    if not group.on_all_ranks(isinstance(store, TCPStore | FileStore)):  # others may be private
        return _own_store(group, job)
    if isinstance(store, TCPStore):  # A wait in the script's connection would block its threads.
        _stores_of_script.append(store)
        store = TCPStore(store.host, store.port, None, False, timeout)
    prefix = group.objects(os.urandom(8).hex())[0]  # A restarted run may find the old store.
    return PrefixStore(f"seqsync {prefix}", store)


def _own_store(group: Group, job: Job) -> Any:
    """The store listens on all interfaces."""
    timeout = _timeout(job.session)
    store = None
    mine = None
    if group.rank == 0:
        store = TCPStore(LOOPBACK, 0, None, True, timeout, wait_for_workers=False)
        mine = job.node, socket.gethostname(), _launch.own_address(), store.port
    node, name, address, port = group.objects(mine)[0]
    is_here = node == job.node or (not address and name == socket.gethostname())
    return store or TCPStore(LOOPBACK if is_here else address or name, port, None, False, timeout)


def _new_backend(
    store: Any, rank: int, size: int, timeout: timedelta, device: torch.device, is_local: bool
) -> Any:
    """It is unknown to torch.distributed, whose state the script and its framework own."""
    if device.type == "cpu":
        options: Any = timeout
        if is_local and not os.environ.get("GLOO_SOCKET_IFNAME"):
            options = compat.gloo_options(LOOPBACK, timeout)  # in place of the host's name
        return dist.ProcessGroupGloo(store, rank, size, options)
    may_abort = rendezvous.store_of_helpers is not None  # only `single` calls `abort_all`
    with torch.cuda.device(device):
        return compat.nccl_group(store, rank, size, timeout, device, may_abort)


def abort_all() -> None:
    """Ends NCCL's kernels that wait for a dead rank, so that this process can go on alone.

    An abort frees memory, and so waits for the kernels of the other communicators. So all aborts
    run at once, each on a thread, as in a group of NCCL. A real group would need all of them on one
    thread, which PyTorch's older backend leaves for each abort. Its newer one cannot start a group.
    """
    gpus = []
    for links in filter(None, list(_open.values())):
        links.watch.abandon()
        if links.device.type == "cuda":
            gpus.append(links.device)

    def abort(backend: Any) -> None:
        use_device(gpus[0])
        compat.abort(backend)

    threads = [
        threading.Thread(target=abort, args=[backend], name="seqsync abort", daemon=True)
        for backend in _take_nccl_backends()
    ]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + _ABORT_SECONDS
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    nccl_bytes.clear()


def has_nccl() -> bool:
    return any(device_type == "cuda" for device_type, *_ in _backends)


def close_nccl() -> None:
    """Frees NCCL's memory, while no GPU of any rank has a collective ahead. Collective."""
    for links in filter(None, _open.values()):
        if links.device.type == "cuda":
            links.forget_backends()
    for backend in _take_nccl_backends():
        compat.abort(backend)
    nccl_bytes.clear()


def failure() -> Error | None:
    """Returns the error of a collective that has not ended, if there is one."""
    failures = (links.watch.failure for links in list(_open.values()) if links)
    return next(filter(None, failures), None)


def unfinished() -> list[tuple[int, int]]:
    """Returns the positions of the devices that have collectives ahead of them."""
    positions = (links.watch.position() for links in list(_open.values()) if links)
    return list(filter(None, positions))


def forget_all() -> None:
    """Follows `abort_all`, so that later jobs may have other processes as their ranks."""
    _inherited.extend(_open.values())
    _open.clear()


def _take_nccl_backends() -> list[Any]:
    backends = [_backends.pop(key) for key in list(_backends) if key[0] == "cuda"]
    _inherited.extend(backends)
    return backends


def _shut_down() -> None:
    """At exit, once no rank needs the communicators any more.

    It aborts them. Since NCCL 2.31, an orderly close waits for all ranks of the node without a
    timeout, and one of them may have failed or may run for much longer.
    """
    if all(each.watch.has_finished for each in _open.values() if each):
        for backend in _take_nccl_backends():
            compat.abort(backend)


def _after_fork() -> None:
    """A child must neither use its parent's communicators nor destroy them."""
    _inherited.extend([*_open.values(), *_backends.values()])
    _open.clear()
    _backends.clear()


_inherited: list[object] = []
_session.after_exit.append(_shut_down)
os.register_at_fork(after_in_child=_after_fork)
