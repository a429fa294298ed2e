"""The all-to-alls by which a head group trades tokens for heads, and back, as in Ulysses.

    [this rank's tokens, all heads]  <->  [the head group's tokens, this rank's heads]

A member sends its tokens to each other member with that member's heads side by side. What arrives
is then in order, unless the members' tokens are interleaved. Sizes and indices are found once for
all layers of a plan.

The operands are the largest tensors of a layer, so each copy is freed as soon as the next exists.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from seqsync.torch._plan.indices import Ranges
from seqsync.torch._plan.schedule import Schedule
from seqsync.torch._transport.memory import upload

# Starts an all-to-all of rows, given those to send and to receive, and returns the wait for it.
Start = Callable[[Tensor, Sequence[int], Sequence[int]], Callable[[], Tensor]]


def new_indices(rows: Ranges, device: torch.device) -> Tensor:
    """Returns the indices of `rows`. The device computes them, so the host touches no token."""
    position = torch.arange(rows.total, device=device)
    at = torch.searchsorted(upload(rows.offsets, device)[1:], position, right=True)
    index = position.add_(upload(rows.shifts, device).index_select(0, at))
    return index.flip(0) if rows.is_reversed else index


def _once(table: Tensor, device: torch.device, compute: Callable[[], Tensor]) -> Tensor:
    """Keeps the result with the copy of the host's `table`, of which each stream has its own."""
    attributes = vars(upload(table, device))
    if "derived" not in attributes:
        attributes["derived"] = compute()
    result: Tensor = attributes["derived"]
    return result


def lasting_indices(rows: Ranges, device: torch.device) -> Tensor:
    """Like `new_indices`, but computed only once."""
    return _once(rows.shifts, device, lambda: new_indices(rows, device))


class HeadExchange:
    """Exchanges some operands together. Member m gets the heads `heads[i][m]` of operand i."""

    def __init__(self, schedule: Schedule, heads: Sequence[Sequence[range]]) -> None:
        self._members = len(schedule.head_group)
        self._tokens = schedule.counts[schedule.member]
        self._group_tokens = sum(schedule.counts)
        self._order = schedule.order
        self._inverse_order = schedule.inverse_order
        self._totals = [max(part.stop for part in operand) for operand in heads]
        self.local_heads = [len(operand[schedule.member]) for operand in heads]

        by_member = [sum(map(len, parts)) for parts in zip(*heads, strict=True)]
        self._leaving = [count * self._tokens for count in by_member]
        self._arriving = [sum(self.local_heads) * tokens for tokens in schedule.counts]
        self._has_copies = sum(by_member) > sum(self._totals)  # of a K/V head, on several members
        is_even = all(len({*map(len, operand)}) == 1 for operand in heads)
        self._picked = None if is_even and not self._has_copies else self._table(heads)

    def _table(self, heads: Sequence[Sequence[range]]) -> Tensor:
        """Has a row for each head that is sent: its number among those of all operands, its place
        in the message for the first token, and the distance to that for the next token."""
        firsts = [0, *itertools.accumulate(self._totals)]
        rows: list[tuple[int, int, int]] = []
        for parts in zip(*heads, strict=True):
            picked = [firsts[i] + head for i, part in enumerate(parts) for head in part]
            start = len(rows) * self._tokens
            rows += [(head, start + i, len(picked)) for i, head in enumerate(picked)]
        return torch.tensor(rows, device="cpu")

    def _sent_rows(self, picked: Tensor, device: torch.device) -> Tensor:
        """Returns the place in [tokens, heads of all operands] of each row that is sent."""

        def compute() -> Tensor:
            head, start, distance = upload(picked, device).t()
            token = torch.arange(self._tokens, device=device)[:, None]
            source = (token * sum(self._totals) + head).flatten()
            target = (token * distance + start).flatten()
            return torch.empty_like(source).index_copy_(0, target, source)

        return _once(picked, device, compute)

    def to_heads(self, start: Start, operands: Sequence[Tensor]) -> Tensor:
        """Takes [tokens, heads, width] with one width. Returns the local heads side by side."""
        width = operands[0].shape[2]
        device = operands[0].device
        if self._picked is None:
            parts = [
                x.view(self._tokens, self._members, heads, width).transpose(0, 1)
                for x, heads in zip(operands, self.local_heads, strict=True)
            ]
            leaving = torch.cat(parts, 2).reshape(-1, width)
        else:
            leaving = torch.cat(tuple(operands), 1).reshape(-1, width)
            leaving = leaving.index_select(0, self._sent_rows(self._picked, device))
        arrived = start(leaving, self._leaving, self._arriving)()
        del leaving
        arrived = arrived.view(self._group_tokens, sum(self.local_heads), width)
        if self._order is None:
            return arrived
        return arrived.index_select(0, lasting_indices(self._order, device))

    def to_tokens(self, start: Start, operands: list[Tensor]) -> Sequence[Tensor]:
        """The adjoint of `to_heads`, which without copies of a head is its inverse.

        It empties `operands`, which frees those that the caller has not kept.
        """
        x = operands[0] if len(operands) == 1 else torch.cat(operands, 1)
        operands.clear()
        width = x.shape[2]
        if self._inverse_order is not None:
            x = x.index_select(0, lasting_indices(self._inverse_order, x.device))
        arrived = start(x.reshape(-1, width), self._arriving, self._leaving)()
        del x
        if self._picked is None:
            by_member = arrived.view(self._members, self._tokens, sum(self.local_heads), width)
            parts = by_member.transpose(0, 1).split_with_sizes(self.local_heads, 2)
            return [part.flatten(1, 2) for part in parts]

        index = self._sent_rows(self._picked, arrived.device)
        shape = self._tokens * sum(self._totals), width
        if self._has_copies:
            arrived = arrived.float()
            rows = arrived.new_zeros(shape).index_add_(0, index, arrived)
        else:
            rows = arrived.new_empty(shape).index_copy_(0, index, arrived)
        return rows.view(self._tokens, sum(self._totals), width).split_with_sizes(self._totals, 1)


class HeadExchanges(NamedTuple):
    """The two exchanges of a layer."""

    qkv: HeadExchange
    out: HeadExchange

    @classmethod
    def of(cls, schedule: Schedule) -> HeadExchanges:
        if schedule not in _by_schedule:
            queries, keys = zip(*schedule.heads, strict=True)
            qkv = HeadExchange(schedule, [queries, keys, keys])
            _by_schedule[schedule] = cls(qkv, HeadExchange(schedule, [queries]))
        return _by_schedule[schedule]


# Steps with equal plans share a schedule, and so the indices on the device.
_by_schedule: weakref.WeakKeyDictionary[Schedule, HeadExchanges] = weakref.WeakKeyDictionary()
