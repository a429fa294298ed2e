"""The transport through torch.distributed: NCCL for CUDA tensors, and on request Gloo for others.

All other tensors go through the daemon. The ranks also compare each collective there before they
start it, which needs no wait for the device. So different calls give an error and not a hang, and
the daemon names a rank that does not come.
"""

from __future__ import annotations

import contextlib
import functools
import math
import operator
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._compat import in_backward, unrecorded
from seqsync.torch._plan.shapes import Bucket
from seqsync.torch._transport import communicator, exchanges
from seqsync.torch._transport.base import Part
from seqsync.torch._transport.buckets import BucketQueue
from seqsync.torch._transport.communicator import Communicators
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.host import HostTransport, summable
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.parts import as_bytes, as_words, dense_words, write_words

_PRIME = (1 << 31) - 1


class DeviceTransport(HostTransport):
    """`choice` is the argument `transport` of `Context`. With `cp_size`, `world` has all ranks."""

    def __init__(self, job: Job, choice: Any, world: Group | None = None, is_world: bool = False):
        super().__init__(job)
        self._choice = choice
        self._world = world
        self._is_world = is_world
        self._host = Group(HostTransport(job))
        self._orders_buckets = False
        self._queue: BucketQueue | None = None  # of this step, if there are other ranks
        self._overlap = False  # whether buckets may start before the end of the backward pass

    def serves(self, device: torch.device) -> bool:
        if device.type != "cuda" and (device.type != "cpu" or self._choice == "auto"):
            return False
        return self.size == 1 or self._communicators(device) is not None

    def _communicators(self, device: torch.device) -> Any:
        given = None if isinstance(self._choice, str) else self._choice
        is_usable = given is not None and given.size() == self.size and _has(given, device)
        return communicator.connect(self._host, self._job, device, given if is_usable else None)

    def _moves(self, x: Tensor) -> bool:
        """Integers on the host are seqsync's own messages."""
        return (x.is_cuda or x.is_floating_point()) and self.serves(x.device)

    @property
    def _owner(self) -> DeviceTransport | None:
        """That of the buckets which this transport's agreements start."""
        owner = self._world.transport if self._world else self
        return owner if isinstance(owner, DeviceTransport) and not self._is_world else None

    @contextlib.contextmanager
    def _agreed(self, links: Communicators | None, what: Any, balance: int = 0) -> Iterator[None]:
        """Checks that all ranks are at the collective `what`, and that `balance` adds up to 0.

        The block launches it. The buckets that are complete on all ranks follow, and so do not
        delay it where NCCL keeps the order of launches.
        """
        owner = self._owner
        started = links.watch.started % _PRIME if links else 0
        ready = owner._ready() if owner else 0
        mine = [zlib.crc32(repr(what).encode()) % _PRIME, balance % _PRIME, started, ready, 0]
        digests, balances, counts, readies, _ = self.gather_integers(mine)
        if len({*digests}) > 1 or sum(balances) % _PRIME:
            others = [i + self.first_rank for i, each in enumerate(digests) if each != digests[0]]
            who = f"ranks {self.first_rank} and {others[0]}" if others else "the ranks"
            raise Error(
                f"INVALID: {who} made different calls, here {what}; make the same model, Step and "
                "backward() calls on every rank, in the same order and with the same shapes, "
                "dtypes, requires_grad, no_grad() and no_sync()"
            )
        if len({*counts}) > 1:
            raise Error(
                "INVALID: the ranks have started different numbers of device collectives, as after "
                "an error in backward(); start the job again"
            )
        yield
        if owner and owner._queue:
            owner._queue.advance(min(readies))

    def _agree(self, links: Communicators | None, what: Any) -> None:
        with self._agreed(links, what):
            pass

    def _balance(self, ranks: range, leaving: Sequence[int], arriving: Sequence[int]) -> int:
        """Returns a number that adds up to 0 over ranks that agree on the bytes between them."""
        outgoing, incoming = _weights(self.rank, ranks)
        sent = sum(map(operator.mul, outgoing, leaving))
        return int(sent - sum(map(operator.mul, incoming, arriving)))

    def start_all_to_all(
        self, x: Tensor, send: Sequence[int], receive: Sequence[int], ranks: range
    ) -> Callable[[], Tensor]:
        """Starts an all-to-all among `ranks`, on their own communicator. The result waits for it.

        `send` and `receive` have the rows for each of `ranks`. All ranks of the job call this, each
        with its part of one partition, such as its head group.
        """
        return self._start_exchange(x, send, receive, ranks, exchanges.all_to_all)

    def start_transfers(
        self, x: Tensor, send: Sequence[int], receive: Sequence[int], ranks: range
    ) -> Callable[[], Tensor]:
        """Like `start_all_to_all`, by sends and receives. Ranks without rows for each other do not
        wait for each other, and rows that stay in a node take the communicator of that node."""
        return self._start_exchange(x, send, receive, ranks, exchanges.transfers)

    @unrecorded
    def _start_exchange(
        self,
        x: Tensor,
        send: Sequence[int],
        receive: Sequence[int],
        ranks: range,
        launch: Callable[[Communicators, exchanges.Bytes], Callable[[], None]],
    ) -> Callable[[], Tensor]:
        if len(ranks) == 1:
            self._agree(None, None)
            return functools.partial(_copy, x.detach())
        links = self._communicators(x.device)
        width = math.prod(x.shape[1:]) * x.itemsize
        source = dense_words(x, links.device)
        result = source.new_empty(sum(receive), *x.shape[1:])
        leaving = [rows * width for rows in send]
        arriving = [rows * width for rows in receive]
        kind = "an all-gather" if launch is exchanges.all_gather else "an all-to-all"
        what = f"{kind} of {x.dtype} among {len(ranks)} ranks"
        data = exchanges.Bytes(ranks, as_bytes(source), leaving, as_bytes(result), arriving)
        with self._agreed(links, what, self._balance(ranks, leaving, arriving)):
            wait = launch(links, data)

        def finish(device: torch.device = x.device, dtype: torch.dtype = x.dtype) -> Tensor:
            wait()
            return result.to(device).view(dtype)

        return finish

    @unrecorded
    def open_communicators(self, device: torch.device) -> None:
        if self.size == 1 or not self.serves(device):
            return
        # NCCL connects two ranks at their first message, and a ring at its first broadcast.
        links = self._communicators(device)
        ones = [1] * self.size
        x = torch.zeros(self.size, dtype=torch.float32, device=device)
        self.all_to_all(x, ones, ones)
        self.broadcast(x)
        same_heads = links.ranks[links.node.index(self.rank) :: len(links.node)]
        count = len(same_heads)
        self.start_transfers(x[:count], ones[:count], ones[:count], same_heads)()

    def all_to_all(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Tensor:
        if not self._moves(x):
            return super().all_to_all(x, send, receive)
        is_in_node = self.size == 1 or len(self._communicators(x.device).node) == self.size
        start = self.start_all_to_all if is_in_node else self.start_transfers
        return start(x, send, receive, range(self.size))()

    def all_gather(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        if not self._moves(x):
            return super().all_gather(x, counts)
        send = [len(x)] * self.size
        return self._start_exchange(x, send, counts, range(self.size), exchanges.all_gather)()

    def reduce_scatter(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        if not self._moves(x):
            return super().reduce_scatter(x, counts)
        wide = _wide(x.dtype)
        parts = self.all_to_all(x, counts, [counts[self.rank]] * self.size)
        parts = parts.view(self.size, counts[self.rank], *x.shape[1:])
        return parts.sum(0, dtype=wide).to(x.dtype)

    @unrecorded
    def all_reduce(self, x: Tensor, op: Literal["sum", "max"] = "sum") -> Tensor:
        if not self._moves(x):
            return super().all_reduce(x, op)
        wide = _wide(x.dtype)
        if self.size == 1 or not x.numel():
            return x.detach().clone()
        links = self._communicators(x.device)
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.SUM if op == "sum" else dist.ReduceOp.MAX
        result = torch.empty(x.shape, dtype=wide, device=links.device).copy_(x.detach())
        with self._agreed(links, f"a {op} of {x.numel()} values of {x.dtype}"):
            wait = links.whole.start("allreduce", [result.view(-1)], options)
        wait()
        return result.to(x)

    @unrecorded
    def broadcast(self, x: Tensor, source: int = 0) -> None:
        if not self._moves(x):
            super().broadcast(x, source)
        elif self.size > 1 and x.numel():
            links = self._communicators(x.device)
            dense = dense_words(x, links.device)
            options = dist.BroadcastOptions()
            options.rootRank = source
            with self._agreed(links, f"a broadcast of {x.nbytes} bytes from rank {source}"):
                wait = links.whole.start("broadcast", [as_bytes(dense)], options)
            wait()
            if self.rank != source and dense.data_ptr() != x.data_ptr():
                write_words(x, dense)

    # Gradient buckets

    def expect_buckets(self, buckets: Sequence[Bucket], overlap: bool) -> None:
        if self._queue:
            self._release(self._queue.links)
        self._queue = None
        self._overlap = overlap
        self._orders_buckets = bool(buckets) and not self._job.has_buckets
        if not self._orders_buckets or self.size == 1:
            return
        links = self._communicators(buckets[0].device)
        # With several groups, attention does not use the communicator of all ranks.
        self._queue = BucketQueue(links, buckets, "exchanges" if self._is_world else "buckets")
        if self._is_world and links.holder is None:
            self._agree(links, "backward()")
            links.holder = self

    def _release(self, links: Communicators) -> None:
        if links.holder is self:
            links.holder = None

    @property
    def orders_buckets(self) -> bool:
        return self._orders_buckets

    def _ready(self) -> int:
        """Groups start the buckets of all ranks without an agreement among them. That keeps one
        order only for one model at a time."""
        if not (self._queue and self._overlap and in_backward()):  # a failed pass leaves its queue
            return 0
        if self._is_world and self._queue.links.holder is not self:
            return 0
        return self._queue.ready

    def queue_bucket(self, index: int, read: Callable[[], Sequence[Part]]) -> None:
        if self._queue:
            self._queue.add(index, read)

    def advance_buckets(self) -> None:
        if self._owner and self._owner._queue:
            self._agree(None, "backward()")

    def flush_buckets(self) -> None:
        if queue := self._queue:
            if queue.links.holder is not self:
                self._agree(queue.links, "the end of backward()")
            queue.flush()
            self._release(queue.links)

    def wait_for_buckets(self) -> None:
        if self._queue:
            self._queue.wait()


def _has(group: Any, device: torch.device) -> bool:
    """Whether the process group has NCCL or Gloo for `device`."""
    name = "nccl" if device.type == "cuda" else "gloo"
    config = dist.get_backend_config(group)
    return f"{device.type}:{name}" in config


@functools.lru_cache(64)
def _weights(rank: int, ranks: range) -> tuple[list[int], list[int]]:
    """Returns a hash of each link from `rank` to one of `ranks`, and of each link back."""
    outgoing = [zlib.crc32(b"%d %d" % (rank, other)) for other in ranks]
    incoming = [zlib.crc32(b"%d %d" % (other, rank)) for other in ranks]
    return outgoing, incoming


def _copy(x: Tensor) -> Tensor:
    return as_words(x).clone().view(x.dtype)


def _wide(dtype: torch.dtype) -> torch.dtype:
    summable(dtype)
    return torch.promote_types(dtype, torch.float32) if dtype.is_floating_point else dtype
