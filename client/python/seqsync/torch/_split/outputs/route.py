"""Moves a sharded output to the owner of its turn, and its gradient back to the shards.

Both go in several rounds, so that the buffers of a transfer stay smaller than one shard.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from seqsync.torch._sharded import moves
from seqsync.torch._sharded.semantics import geometry
from seqsync.torch._sharded.tensor import SplitTensor
from seqsync.torch._transport.memory import upload


class OutputRoute:
    """Knows where the rows of the output `x` are. It keeps none of their values."""

    def __init__(self, x: SplitTensor, owner: int) -> None:
        self._group = x.call.group
        self._owner = owner
        self._axes = x.axes
        self._placement = x.placement
        self._local_shape = x.local.shape
        self._rounds = 2 * self._group.size
        self.is_own = self._group.rank == owner
        self.device = x.device
        strides = geometry.compact(x.shape, x.stride()) or geometry.dense(x.shape)
        self.geometry = torch.empty_strided(x.shape, strides, dtype=x.dtype, device="meta")

    def rows_of(self, shard: Tensor) -> Tensor:
        return moves.as_rows(shard, self._axes)

    def _parts(self, number: int) -> list[slice]:
        """Returns the rows of each rank that move in the round `number`."""
        counts = self._placement.layout.counts
        return [slice(n * number // self._rounds, n * (number + 1) // self._rounds) for n in counts]

    def _counts(self, parts: list[slice]) -> tuple[list[int], list[int]]:
        """Returns how many rows this rank sends to each rank in a gather, and how many it gets."""
        sizes = [part.stop - part.start for part in parts]
        sent = [0] * len(parts)
        sent[self._owner] = sizes[self._group.rank]
        return sent, sizes if self.is_own else [0] * len(parts)

    def _locate(self, whole: Tensor, number: int) -> tuple[Tensor, tuple[Tensor, ...]]:
        """Returns a view of `whole`, and where it has the rows of the round `number`."""
        layout = self._placement.layout
        by_rank = upload(layout.order, whole.device).split_with_sizes(layout.counts)
        pairs = zip(by_rank, self._parts(number), strict=True)
        index = torch.cat([rows[part] for rows, part in pairs])
        table = whole.movedim(self._axes, tuple(range(len(self._axes))))
        if len(self._axes) == 1:
            return table, (index,)
        return table, (index // table.shape[1], index % table.shape[1])

    def gather(self, shard: Tensor) -> Iterator[Tensor]:
        """Yields the rows of each round, which only the owner gets. Collective."""
        rows = self.rows_of(shard)
        for parts in map(self._parts, range(self._rounds)):
            own = parts[self._group.rank]
            yield self._group.transport.all_to_all(rows[own].contiguous(), *self._counts(parts))

    def assemble(self, rounds: Iterable[Tensor], device: torch.device) -> Tensor:
        """Returns the whole output, from the results of `gather`."""
        whole = torch.empty_like(self.geometry, device=device)
        for number, rows in enumerate(rounds):
            table, index = self._locate(whole, number)
            table[index] = rows.to(device)
        return whole

    @torch.no_grad()
    def scatter(self, grad: Tensor | None) -> Tensor:
        """Returns this rank's shard of the owner's `grad`. The others pass None. Collective."""
        shard = self.geometry.new_empty(self._local_shape, device=self.device)
        local = self.rows_of(shard)
        for number in range(self._rounds):
            rows = local[:0]
            if grad is not None:
                table, index = self._locate(grad, number)
                rows = table[index]
            parts = self._parts(number)
            received, sent = self._counts(parts)
            rows = self._group.transport.all_to_all(rows.contiguous(), sent, received)
            local[parts[self._group.rank]] = rows
        return shard

    def take(self, whole: Tensor) -> Tensor:
        """Returns this rank's shard of a tensor that all ranks have."""
        return moves.take(whole, self._axes, self._placement)
