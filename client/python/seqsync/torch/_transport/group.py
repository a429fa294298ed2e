"""Collectives on tensors, with autograd.

All gradients in this package follow one rule, which is also that of DDP and FSDP: the gradient of
a tensor that every rank holds whole is the *mean* of the ranks' local gradients. The backward pass
of a collective is its plain adjoint, so the gradient of a shard is world_size times its share.
No tensor needs to be classified as used before, inside or after the sharded region.
"""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from seqsync.torch._internals.compat import raw_apply
from seqsync.torch._transport.base import Transport

# PyTorch's own method, which a split call replaces.
register_hook: Callable[..., Any] = Tensor.register_hook


class LinearMap(torch.autograd.Function):
    """A linear map, given with its adjoint."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, apply: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]
    ) -> Tensor:
        ctx.maps = adjoint, apply
        return apply(x)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        return linear_map(grads[0], *ctx.maps), None, None


def linear_map(
    x: Tensor, apply: Callable[[Tensor], Tensor], adjoint: Callable[[Tensor], Tensor]
) -> Tensor:
    result: Tensor = raw_apply(LinearMap)(x, apply, adjoint)
    return result


class Group:
    """All ranks of the job. The owner may replace `transport` between two collectives, and so
    between a forward and its backward pass."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        # Sees the operand of `sum` and `gather`, from which all outputs of a `Step` come.
        self.output_hook: Callable[[Tensor], Tensor] | None = None

    @property
    def rank(self) -> int:
        return self.transport.rank

    @property
    def size(self) -> int:
        return self.transport.size

    def mean(self, x: Tensor) -> Tensor:
        """The mean over the ranks."""
        if x.is_complex():
            return torch.view_as_complex(self.mean(torch.view_as_real(x.resolve_conj())))
        wide = x if x.dtype == torch.float64 else x.float()
        return (self.sum(wide) / self.size).to(x.dtype)

    def sum_on(self, rank: int, x: Tensor) -> Tensor | None:
        """The sum over the ranks, which only `rank` gets. It has no gradient."""
        if x.is_complex():
            total = self.sum_on(rank, torch.view_as_real(x.resolve_conj()))
            return None if total is None else torch.view_as_complex(total)
        total = self.transport.reduce(x if x.dtype == torch.float64 else x.float(), rank)
        return total.to(x.dtype) if self.rank == rank else None

    def numbers(self, *values: int) -> list[list[int]]:
        """The `values` of every rank."""
        mine = torch.tensor([values], dtype=torch.int64, device="cpu")
        return self.transport.all_gather(mine, [1] * self.size).tolist()

    def on_any_rank(self, flag: bool) -> bool:
        return [1] in self.numbers(flag)

    def on_all_ranks(self, flag: bool) -> bool:
        return [0] not in self.numbers(flag)

    def compare(self, **values: object) -> dict[str, list[int]]:
        """Compares the `repr` of each of `values` between the ranks, in one message.

        Returns those that differ, each with the checksum of every rank.
        """
        rows = self.numbers(*(zlib.crc32(repr(value).encode()) for value in values.values()))
        columns = zip(values, zip(*rows, strict=True), strict=True)
        return {name: list(column) for name, column in columns if len(set(column)) > 1}

    def objects(self, value: Any) -> list[Any]:
        """The picklable `value` of every rank."""
        data = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)
        counts = self.lengths(data)
        return [pickle.loads(x.numpy().tobytes()) for x in self.gather(data, counts).split(counts)]

    def lengths(self, x: Tensor) -> list[int]:
        """The number of rows of `x` on every rank."""
        return [length for (length,) in self.numbers(len(x))]

    def sum(self, x: Tensor) -> Tensor:
        def reduce(x: Tensor) -> Tensor:
            return self.transport.all_reduce(x)

        return linear_map(self._hooked(x), reduce, reduce)

    def _hooked(self, x: Tensor) -> Tensor:
        return self.output_hook(x) if self.output_hook else x

    def replicate(self, x: Tensor) -> Tensor:
        """A copy of `x` that passes the whole gradient back to it."""
        return linear_map(x, torch.clone, self.mean) if x.requires_grad else x

    def average_gradient(self, x: Tensor) -> Any:
        """Like `replicate`, for `x` itself. Returns the handle of its hook."""
        return register_hook(x, lambda grad: grad if grad is None else self.mean(grad))

    def gather(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        """The rows of all ranks in rank order."""
        return linear_map(
            self._hooked(x),
            lambda rows: self.transport.all_gather(rows, counts),
            lambda rows: self.transport.reduce_scatter(rows, counts),
        )

    def scatter_sum(self, x: Tensor, counts: Sequence[int]) -> Tensor:
        """The adjoint of `gather`."""
        return linear_map(
            x,
            lambda rows: self.transport.reduce_scatter(rows, counts),
            lambda rows: self.transport.all_gather(rows, counts),
        )

    def exchange(self, x: Tensor, send: Sequence[int], receive: Sequence[int]) -> Tensor:
        """An all-to-all: `send[r]` rows go to rank r, and `receive[r]` rows come from it."""
        return linear_map(
            x,
            lambda rows: self.transport.all_to_all(rows, send, receive),
            lambda rows: self.transport.all_to_all(rows, receive, send),
        )
