"""The transport through the daemon and its shared memory. Device tensors are copied to the host."""

from __future__ import annotations

import array
import ctypes
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal

import torch
from torch import Tensor

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._plan.shapes import SUMMABLE, Bucket, Layer, Tile
from seqsync.torch._transport.base import Exchange, Transport
from seqsync.torch._transport.job import Job
from seqsync.torch._transport.memory import borrow, on_host
from seqsync.torch._transport.parts import dense_words, write_words
from seqsync.torch._transport.ranges import ranged

_BF16_BYTES = 2  # A script may have put another type in the place of `torch.bfloat16`.


class HostExchange(Exchange):
    """K and V in shared memory. `step` and `index` name them to the C libraries."""

    def __init__(self, job: Job, layer: Layer, call: int, k: Tensor, v: Tensor) -> None:
        super().__init__(layer, len(k))
        self.job = job
        self.step = job.step
        self.index = job.layers[layer][call % len(job.layers[layer])]
        with self.reading():
            planes = self._planes("layer_buffer", self.rows, layer.dtype)
            for plane, x in zip(planes, (k, v), strict=True):
                plane.copy_(x.detach())
            job.session.call("kv_publish", self.step, self.index)

    def _planes(self, name: str, rows: int, dtype: torch.dtype, *arguments: int) -> list[Tensor]:
        """The first `rows` rows of the K and V planes that the C function `name` gives."""
        k = ctypes.c_void_p()
        v = ctypes.c_void_p()
        self.job.session.call(name, self.step, self.index, *arguments, *map(ctypes.byref, (k, v)))
        return [
            borrow(plane.value, (rows, self.layer.kv_heads, dim), dtype)
            for plane, dim in ((k, self.layer.dim), (v, self.layer.value_dim))
        ]

    def reading(self) -> AbstractContextManager[object]:
        return self.job.session.lock  # or another thread could unmap the memory

    def tiles(self) -> Sequence[Tile]:
        return self.job.tiles(self.layer)

    def fetch(self, tile: Tile, device: torch.device) -> list[Tensor]:
        end = tile.k_row + tile.k_count
        planes = self._planes("layer_wait", end, self.layer.dtype, tile.source)
        return [plane[tile.k_row :].to(device) for plane in planes]

    def send_gradients(self, parts: Iterable[tuple[Tile, Sequence[Tensor]]]) -> None:
        session = self.job.session
        rows = session.query("step_return_rows", self.step, self.job.space(self.layer))
        planes = self._planes("return_buffer", rows, torch.float32)
        for tile, gradients in parts:
            for plane, x in zip(planes, gradients, strict=True):
                plane[tile.return_row : tile.return_row + tile.k_count].add_(x.cpu())
        session.call("return_publish", self.step, self.index)

    def receive_gradients(self, device: torch.device) -> list[Tensor]:
        return [x.to(device) for x in self._planes("return_wait", self.rows, torch.float32)]


class HostTransport(Transport):
    def __init__(self, job: Job) -> None:
        self._job = job
        self._session = job.session
        self.rank = job.session.rank
        self.size = job.session.world_size
        self.first_rank = job.session.first_rank
        self._published: list[HostExchange] = []

    @ranged("exchange")
    def _collective(self, name: str, *arguments: Any) -> None:
        addresses = (x.data_ptr() if isinstance(x, Tensor) else x for x in arguments)
        self._session.call(name, self._session, None, *addresses)

    def barrier(self) -> None:
        self._collective("barrier_among")

    def broadcast(self, x: Tensor, source: int = 0) -> None:
        host, width, unit = _movable(x.unsqueeze(0))
        self._collective("broadcast", source, host, width, unit)
        if self.rank != source and host.data_ptr() != x.data_ptr():
            write_words(x, host[0])

    def all_reduce(self, x: Tensor, op: Literal["sum", "max"] = "sum") -> Tensor:
        dtype = summable(x.dtype)
        host = on_host(x)
        code = _c.SUM if op == "sum" else _c.MAX
        result = torch.empty_like(host)
        self._collective("all_reduce_among", host, result, x.numel(), dtype, code)
        return result.to(x.device)

    def all_gather(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        host, width, unit = _movable(x)
        assert len(host) == counts[self.rank]
        result = host.new_empty(sum(counts), *x.shape[1:])
        self._collective("all_gather", host, result, _counts(counts, width), None, unit)
        return result.to(x.device).view(x.dtype)

    def gather_integers(self, values: Sequence[int]) -> list[list[int]]:
        """Returns each of the 32-bit `values` from all ranks, without the cost of tensors."""
        local = array.array("i", values)
        result = local * self.size
        width = len(local) * local.itemsize // _BF16_BYTES
        source, _ = local.buffer_info()
        target, _ = result.buffer_info()
        counts = _equal_counts(self.size, width)
        self._collective("all_gather", source, target, counts, None, _c.BF16)
        return [result[i :: len(local)].tolist() for i in range(len(local))]

    def start_minimum(self, value: int) -> Callable[[], int]:
        """Sends a 32-bit `value` without a wait. The result waits for the least of all ranks."""
        local = array.array("i", [value])
        result = local * self.size
        counts = _equal_counts(self.size, local.itemsize // _BF16_BYTES)
        handle = ctypes.c_void_p()
        arguments = local.buffer_info()[0], result.buffer_info()[0], counts, None, _c.BF16
        self._session.ledger.enter_call("all_gather")
        self._collective("all_gather_begin", *arguments, ctypes.byref(handle))

        def wait(_: object = local) -> int:
            self._session.call("collective_wait", handle, None)
            return min(result)

        return wait

    def reduce_scatter(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        dtype = summable(x.dtype)
        host = on_host(x)
        sizes = _counts(counts, math.prod(x.shape[1:]))
        result = host.new_empty(counts[self.rank], *x.shape[1:])
        self._collective("reduce_scatter", host, result, sizes, dtype, _c.SUM)
        return result.to(x)

    def all_to_all(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Tensor:
        host, width, unit = _movable(x)
        assert len(host) == sum(send)
        result = host.new_empty(sum(receive), *x.shape[1:])
        sent = _ranges(send, width)
        received = _ranges(receive, width)
        self._collective("all_to_all", host, sent, result, received, unit)
        return result.to(x.device).view(x.dtype)

    @ranged("exchange")
    def publish(self, layer: Layer, call: int, k: Tensor, v: Tensor) -> Exchange:
        """Equal layers share two buffers. So their last two calls stay for the backward pass."""
        indices = self._job.layers[layer]
        kept = indices[-2:-1] if call == len(indices) - 1 else []
        for each in self.published:
            if each.index not in kept:
                self.release(each)
        self._published = [*self.published, HostExchange(self._job, layer, call, k, v)]
        return self._published[-1]

    @property
    def published(self) -> list[HostExchange]:
        return [each for each in self._published if each.step is self._job.step]

    def release(self, exchange: Exchange) -> None:
        assert isinstance(exchange, HostExchange)
        self._published.remove(exchange)
        self._session.call("layer_release", exchange.step, exchange.index)

    @ranged("exchange")
    def send_bucket(self, index: int, bucket: Bucket, parts: Sequence[Tensor | None]) -> None:
        with self._session.lock:
            address = self._session.query("bucket_buffer", self._session, index)
            for view, part in _views(address, bucket, parts):
                if part is None:
                    view.zero_()
                else:
                    view.copy_(part.detach())
            self._session.call("gradient_contribute", self._job.step, index, 1)

    @ranged("exchange")
    def receive_bucket(self, index: int, bucket: Bucket, parts: Sequence[Tensor | None]) -> None:
        result = ctypes.c_void_p()
        with self._session.lock:
            self._session.call("bucket_wait", self._job.step, index, ctypes.byref(result), None)
            for view, part in _views(result.value, bucket, parts):
                if part is not None:
                    part.copy_(view)
            if bucket.wire_format == "int8":
                mean = borrow(result.value, (sum(bucket.sizes),), bucket.dtype)
                self._job.note_rounded(index, mean)


def sync_replicas(session: Session, version: int, tensors: Sequence[Tensor]) -> int:
    """Copies the host `tensors` of the rank with the highest version, and returns that version."""
    regions = (_c.Region * len(tensors))(*(_c.Region(x.data_ptr(), x.nbytes) for x in tensors))
    newest = ctypes.c_int64(version)
    session.call("replica_sync", session, ctypes.byref(newest), regions, len(tensors))
    return newest.value


def _views(
    address: int | None, bucket: Bucket, parts: Sequence[Tensor | None]
) -> Iterator[tuple[Tensor, Tensor | None]]:
    """Each part with its memory in the bucket at `address`."""
    views = borrow(address, (sum(bucket.sizes),), bucket.dtype).split(bucket.sizes)
    for view, part in zip(views, parts, strict=True):
        yield view if part is None else view.view(part.shape), part


def summable(dtype: torch.dtype) -> int:
    if dtype not in SUMMABLE:
        raise UnsupportedError(f"cannot sum {dtype} across ranks; convert it to float32 or int64")
    return SUMMABLE[dtype]


def _movable(x: Tensor) -> tuple[Tensor, int, int]:
    """The bits of `x` on the host, the number of units in a row, and the C type of a unit."""
    host = dense_words(x, "cpu")
    row_bytes = math.prod(x.shape[1:]) * x.itemsize
    if x.itemsize == 1:
        return host, row_bytes, _c.U8
    return host, row_bytes // 2, _c.BF16


@functools.lru_cache(16)
def _equal_counts(ranks: int, width: int) -> Any:
    return _counts([1] * ranks, width)


def _counts(rows: Sequence[int], width: int) -> Any:
    return (ctypes.c_int64 * len(rows))(*(count * width for count in rows))


def _ranges(rows: Sequence[int], width: int) -> Any:
    starts = itertools.accumulate(rows, initial=0)
    views = [
        _c.View(start * width, (1, 1, count * width), (0, 0, 1))
        for start, count in zip(starts, rows, strict=False)
    ]
    return (_c.View * len(views))(*views)
