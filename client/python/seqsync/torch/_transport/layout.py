"""Which rank holds which rows of a tensor, and the movement between two such layouts."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._compat import unrecorded
from seqsync.torch._transport.group import Group
from seqsync.torch._transport.memory import upload


class _Route(NamedTuple):
    """How a rank gets its rows of another layout."""

    leaving: Tensor | None  # its rows that other ranks need; None if no row changes rank at all
    send: list[int]
    receive: list[int]
    order: Tensor  # of the result, among its own rows, those that arrive, and a row of zeros
    has_zeros: bool


class Layout:
    """Rank r holds the rows `indices_by_rank[r]` of `total`. Any other row reads as zero."""

    def __init__(self, group: Group, indices_by_rank: Sequence[Tensor], total: int) -> None:
        self.group = group
        self.indices_by_rank = indices_by_rank
        self.total = total
        self.local_indices = indices_by_rank[group.rank]
        self.counts = [len(rows) for rows in indices_by_rank]
        self._routes: weakref.WeakKeyDictionary[Layout, _Route | None] = weakref.WeakKeyDictionary()

    @classmethod
    def of_ranks(cls, group: Group, local_indices: Tensor, total: int) -> Layout:
        """The layout in which each rank holds the rows that it passes. Collective."""
        counts = group.lengths(local_indices)
        return cls(group, group.gather(local_indices, counts).split(counts), total)

    @functools.cached_property
    @unrecorded
    @torch.inference_mode(False)
    def order(self) -> Tensor:
        """The rows of all ranks, end to end."""
        return torch.cat(list(self.indices_by_rank))

    def shard(self, x: Tensor) -> Tensor:
        if x.dim() == 0 or len(x) != self.total:
            raise Error(
                f"expected one row for each of the batch's {self.total} tokens, "
                f"but the tensor has shape {tuple(x.shape)}; flatten [batch, tokens] into rows"
            )
        return x.index_select(0, upload(self.local_indices, x.device))

    def check(self, x: Tensor, name: str = "the tensor") -> None:
        if x.dim() == 0 or len(x) != len(self.local_indices):
            raise Error(
                f"expected one row for each of the {len(self.local_indices)} tokens of rank "
                f"{self.group.rank}, but {name} has shape {tuple(x.shape)}"
            )

    def gather(self, x: Tensor) -> Tensor:
        self.check(x)
        return self.assemble(self.group.gather(x, self.counts))

    def assemble(self, rows: Tensor) -> Tensor:
        """The whole tensor from the `rows` of all ranks, end to end."""
        order = upload(self.order, rows.device)
        # Unlike index_copy, index_put saves no values for the backward pass.
        return rows.new_zeros(self.total, *rows.shape[1:]).index_put_((order,), rows)

    def move(self, x: Tensor, target: Layout) -> Tensor:
        """The rows that this rank holds in `target`. Only rows that change rank are sent."""
        self.check(x)
        if target not in self._routes:
            self._routes[target] = self._route(target)
        if (route := self._routes[target]) is None:
            return x
        parts = [x]
        if route.leaving is not None:
            leaving = x.index_select(0, upload(route.leaving, x.device))
            parts.append(self.group.exchange(leaving, route.send, route.receive))
        if route.has_zeros:
            parts.append(x.new_zeros(1, *x.shape[1:]))
        rows = torch.cat(parts) if parts[1:] else x
        return rows.index_select(0, upload(route.order, x.device))

    def received(self, target: Layout) -> int:
        """The number of rows that this rank has received in a `move` to `target`."""
        route = self._routes[target]
        return sum(route.receive) if route else 0

    @unrecorded
    @torch.inference_mode(False)
    def _route(self, target: Layout) -> _Route | None:
        if target is self or all(map(torch.equal, self.indices_by_rank, target.indices_by_rank)):
            return None
        rank = self.group.rank
        size = self.group.size
        owner = torch.full((self.total + 1,), -1, device="cpu")
        for holder, rows in enumerate(self.indices_by_rank):
            owner[rows] = holder
        row = torch.zeros_like(owner)
        row[self.local_indices] = torch.arange(len(self.local_indices), device="cpu")
        sources = [owner[rows] for rows in target.indices_by_rank]
        crosses = any(((x >= 0) & (x != holder)).any() for holder, x in enumerate(sources))
        send = [
            row[rows[x == rank]] for rows, x in zip(target.indices_by_rank, sources, strict=True)
        ]
        receive = [(sources[rank] == holder).nonzero()[:, 0] for holder in range(size)]
        send[rank] = receive[rank] = row[:0]
        arriving = torch.cat(receive)
        order = row[target.local_indices]
        end = len(self.local_indices) + len(arriving)
        order[arriving] = torch.arange(len(self.local_indices), end, device="cpu")
        order[zeros := sources[rank] < 0] = end
        counts = [len(rows) for rows in send], [len(rows) for rows in receive]
        return _Route(torch.cat(send) if crosses else None, *counts, order, bool(zeros.any()))

    def with_halos(self, starts: Tensor, left: int, right: int) -> tuple[Layout, Tensor]:
        """A layout with `left` rows before and `right` rows after each range of tokens, and the
        rows of a convolution over it that belong to this rank's tokens.

        `starts` are the first rows of the sequences, and the end. Rows beyond the ends of a
        sequence have the index `total`, which no rank holds.
        """
        indices_by_rank = []
        own = self.local_indices
        for rank, rows in enumerate(self.indices_by_rank):
            sequence = torch.searchsorted(starts, rows, right=True) - 1
            begins = (rows.diff(prepend=rows[:1] - 2) != 1) | (rows == starts[sequence])
            first = begins.nonzero()[:, 0]
            sizes = first.diff(append=first.new_tensor([len(rows)])) + left + right
            each = torch.repeat_interleave(sizes)
            offsets = torch.arange(len(each), device="cpu") - (sizes.cumsum(0) - sizes)[each]
            padded = rows[first][each] - left + offsets
            sequence = sequence[first][each]
            inside = (padded >= starts[sequence]) & (padded < starts[sequence + 1])
            indices_by_rank.append(padded.masked_fill(~inside, self.total))
            if rank == self.group.rank:
                own = torch.arange(len(rows), device="cpu") + (left + right) * (
                    begins.cumsum(0) - 1
                )
        return Layout(self.group, indices_by_rank, self.total), own
