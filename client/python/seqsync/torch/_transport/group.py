"""Collectives on tensors, with autograd.

All gradients in this package follow one rule, which is also that of DDP and FSDP: the gradient of
a tensor that every rank holds whole is the *mean* of the ranks' local gradients. The backward pass
of a collective is its plain adjoint, so the gradient of a shard is world_size times its share.
No tensor needs to be classified as used before, inside or after the sharded region.
"""

from __future__ import annotations

import ctypes
import itertools
import math
import pickle
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync import _c
from seqsync._session import Session
from seqsync.errors import UnsupportedError
from seqsync.torch._transport.memory import on_host

SUMMABLE = {
    torch.float32: _c.F32,
    torch.float64: _c.F64,
    torch.bfloat16: _c.BF16,
    torch.float16: _c.F16,
    torch.int32: _c.I32,
    torch.int64: _c.I64,
}


def _summable(dtype: torch.dtype) -> int:
    if dtype not in SUMMABLE:
        raise UnsupportedError(f"cannot sum {dtype} across ranks; convert it to float32 or int64")
    return SUMMABLE[dtype]


def _movable(x: Tensor) -> tuple[Tensor, int]:
    """`x` on the host in a type that C can move, and the number of 2-byte elements in a row."""
    host = on_host(x, torch.int16 if x.itemsize == 1 else None)
    return host, math.prod(x.shape[1:]) * host.itemsize // 2


def _counts(rows: Sequence[int], width: int) -> Any:
    return (ctypes.c_int64 * len(rows))(*(count * width for count in rows))


def _ranges(rows: Sequence[int], width: int) -> Any:
    starts = itertools.accumulate(rows, initial=0)
    views = [
        _c.View(start * width, (1, 1, count * width), (0, 0, 1))
        for start, count in zip(starts, rows, strict=False)
    ]
    return (_c.View * len(views))(*views)


class _Linear(torch.autograd.Function):
    """A linear map, given with its adjoint."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, apply: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]
    ) -> Tensor:
        ctx.maps = adjoint, apply
        return apply(x)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        return _linear(grads[0], *ctx.maps), None, None


def _linear(
    x: Tensor, apply: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]
) -> Tensor:
    result: Tensor = _Linear.apply(x, apply, adjoint)
    return result


class Group:
    """All ranks of the job. The owner may replace `session` between two collectives."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.rank = session.rank
        self.size = session.world_size

    def _call(self, name: str, *arguments: Any) -> None:
        self.session.call(name, self.session, None, *arguments)

    def barrier(self) -> None:
        self._call("barrier_among")

    def reduce(self, x: Tensor, op: int = _c.SUM) -> Tensor:
        """An all-reduce, without autograd."""
        host = on_host(x)
        result = torch.empty_like(host)
        self._call(
            "all_reduce_among",
            host.data_ptr(),
            result.data_ptr(),
            x.numel(),
            _summable(x.dtype),
            op,
        )
        return result.to(x.device)

    def mean(self, x: Tensor) -> Tensor:
        """The mean over the ranks."""
        wide = x.to(torch.promote_types(x.dtype, torch.float32))
        return (self.sum(wide) / self.size).to(x.dtype)

    def broadcast(self, x: Tensor) -> None:
        """Overwrites `x` with the values of rank 0."""
        host, width = _movable(x.unsqueeze(0))
        self._call("broadcast", 0, host.data_ptr(), width, _c.BF16)
        if self.rank != 0 and host.data_ptr() != x.data_ptr():
            x.detach().copy_(host[0])

    def numbers(self, *values: int) -> list[list[int]]:
        """The `values` of every rank."""
        mine = torch.tensor([values], dtype=torch.int64, device="cpu")
        return self._all_gather(mine, [1] * self.size).tolist()

    def objects(self, value: Any) -> list[Any]:
        """The picklable `value` of every rank."""
        data = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
        counts = self.lengths(data)
        return [pickle.loads(bytes(x.tolist())) for x in self.gather(data, counts).split(counts)]

    def lengths(self, x: Tensor) -> list[int]:
        """The number of rows of `x` on every rank."""
        return [length for (length,) in self.numbers(len(x))]

    def sum(self, x: Tensor) -> Tensor:
        return _linear(x, self.reduce, self.reduce)

    def replicate(self, x: Tensor) -> Tensor:
        """A copy of `x` that passes the whole gradient back to it."""
        return _linear(x, torch.clone, self.mean) if x.requires_grad else x

    def gather(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        """The rows of all ranks in rank order."""
        return _linear(
            x,
            lambda rows: self._all_gather(rows, counts),
            lambda rows: self._reduce_scatter(rows, counts),
        )

    def exchange(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Tensor:
        """An all-to-all: `send[r]` rows go to rank r, and `receive[r]` rows come from it."""
        return _linear(
            x,
            lambda rows: self._all_to_all(rows, send, receive),
            lambda rows: self._all_to_all(rows, receive, send),
        )

    def _all_gather(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        host, width = _movable(x)
        assert len(host) == counts[self.rank]
        result = host.new_empty(sum(counts), *x.shape[1:])
        self._call(
            "all_gather", host.data_ptr(), result.data_ptr(), _counts(counts, width), None, _c.BF16
        )
        return result.to(x)

    def _reduce_scatter(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        host = on_host(x)
        result = host.new_empty(counts[self.rank], *x.shape[1:])
        sizes = _counts(counts, math.prod(x.shape[1:]))
        self._call(
            "reduce_scatter", host.data_ptr(), result.data_ptr(), sizes, _summable(x.dtype), _c.SUM
        )
        return result.to(x)

    def _all_to_all(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Tensor:
        host, width = _movable(x)
        assert len(host) == sum(send)
        result = host.new_empty(sum(receive), *x.shape[1:])
        self._call(
            "all_to_all",
            host.data_ptr(),
            _ranges(send, width),
            result.data_ptr(),
            _ranges(receive, width),
            _c.BF16,
        )
        return result.to(x)
