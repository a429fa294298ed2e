"""Which rank holds which rows of a tensor, and the movement between two such layouts."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from seqsync.errors import Error
from seqsync.torch._transport.group import Group


class Layout:
    """Rank r holds the rows `held[r]` of `total`. A row that no rank holds reads as zero."""

    def __init__(self, group: Group, held: Sequence[Tensor], total: int) -> None:
        self.group = group
        self.held = held
        self.total = total
        self.mine = held[group.rank]
        self.counts = [len(rows) for rows in held]

    @classmethod
    def of_ranks(cls, group: Group, mine: Tensor, total: int) -> Layout:
        """The layout in which each rank holds the rows that it passes. Collective."""
        counts = group.lengths(mine)
        return cls(group, group.gather(mine, counts).split(counts), total)

    def equals(self, other: Layout) -> bool:
        return all(map(torch.equal, self.held, other.held))

    def shard(self, x: Tensor) -> Tensor:
        if x.dim() == 0 or len(x) != self.total:
            raise Error(
                f"expected one row for each of the batch's {self.total} tokens, "
                f"but the tensor has shape {tuple(x.shape)}; flatten [batch, tokens] into rows"
            )
        return x.index_select(0, self.mine.to(x.device))

    def check(self, x: Tensor, name: str = "the tensor") -> None:
        if x.dim() == 0 or len(x) != len(self.mine):
            raise Error(
                f"expected one row for each of the {len(self.mine)} tokens of rank "
                f"{self.group.rank}, but {name} has shape {tuple(x.shape)}"
            )

    def gather(self, x: Tensor, shape: tuple[int, ...] | None = None) -> Tensor:
        """All rows, in one dimension or in `shape`."""
        self.check(x)
        rows = self.group.gather(x, self.counts)
        order = torch.cat(list(self.held)).to(x.device)
        return _place(rows, order, shape or (self.total,))

    def move(self, x: Tensor, target: Layout) -> Tensor:
        """The rows that this rank holds in `target`. Only rows that change rank are sent."""
        self.check(x)
        if target is self or self.equals(target):
            return x
        rank = self.group.rank
        owner = torch.full((self.total + 1,), -1, device="cpu")
        for holder, rows in enumerate(self.held):
            owner[rows] = holder
        row = torch.empty_like(owner)
        row[self.mine] = torch.arange(len(x), device="cpu")
        send = [row[rows[owner[rows] == rank]] for rows in target.held]
        source = owner[target.mine]
        receive = [(source == holder).nonzero()[:, 0] for holder in range(self.group.size)]
        keep, kept = send[rank], receive[rank]
        send[rank], receive[rank] = keep[:0], kept[:0]
        arrived = self.group.exchange(
            x.index_select(0, torch.cat(send).to(x.device)),
            [len(rows) for rows in send],
            [len(rows) for rows in receive],
        )
        values = torch.cat([x.index_select(0, keep.to(x.device)), arrived])
        return _place(values, torch.cat([kept, *receive]).to(x.device), target.mine.shape)

    def with_halos(self, starts: Tensor, left: int, right: int) -> tuple[Layout, Tensor]:
        """A layout with `left` rows before and `right` rows after each range of tokens, and the
        rows of a convolution over it that belong to this rank's tokens.

        `starts` are the first rows of the sequences, and the end. Rows beyond the ends of a
        sequence have the index `total`, which no rank holds.
        """
        held, own = [], self.mine
        for rank, rows in enumerate(self.held):
            sequence = torch.searchsorted(starts, rows, right=True) - 1
            begins = (rows.diff(prepend=rows[:1] - 2) != 1) | (rows == starts[sequence])
            first = begins.nonzero()[:, 0]
            sizes = first.diff(append=first.new_tensor([len(rows)])) + left + right
            each = torch.repeat_interleave(sizes)
            offsets = torch.arange(len(each), device="cpu") - (sizes.cumsum(0) - sizes)[each]
            padded, sequence = rows[first][each] - left + offsets, sequence[first][each]
            inside = (padded >= starts[sequence]) & (padded < starts[sequence + 1])
            held.append(padded.masked_fill(~inside, self.total))
            if rank == self.group.rank:
                own = torch.arange(len(rows), device="cpu") + (left + right) * (
                    begins.cumsum(0) - 1
                )
        return Layout(self.group, held, self.total), own


def _place(rows: Tensor, index: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Puts `rows` at `index` among zeros. Unlike index_copy, it saves no values for backward."""
    indices = (index,) if len(shape) == 1 else torch.unravel_index(index, shape)
    return rows.new_zeros(*shape, *rows.shape[1:]).index_put_(indices, rows)
