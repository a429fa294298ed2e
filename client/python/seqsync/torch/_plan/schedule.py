"""What a rank sends, receives and computes in a layer whose tensors stay on the device.

Consecutive ranks form a head group. An all-to-all gives each of them all tokens of the head group
for some of the heads, as in Ulysses. Ranks with the same heads then pass the K/V that the plan's
tiles need between the head groups. Head groups of one rank give plain K/V passing, and one head
group gives plain Ulysses.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan import segments
from seqsync.torch._plan.segments import FAR, arange, expand
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._plan.workload import PAIR_FLOPS, Speeds, of_devices


class Plan(NamedTuple):
    """The daemon's plan for one mask, of all ranks."""

    indices_by_rank: Sequence[Tensor]  # the ascending global indices of each rank's tokens
    nodes: Sequence[int]
    tiles: Tensor  # as for `segments.calls`, and then the rank that computes each
    windows: Tensor | None
    context_rows: int  # in cross-attention, of the keys that every rank has


def heads_of(layer: Layer, members: int) -> list[tuple[range, range]]:
    """The query heads and the K/V heads of each member of a head group. Both may be empty.

    A member has whole groups of query heads, or a part of one group.
    """
    kv = layer.kv_heads
    group = layer.heads // layer.kv_heads
    if kv >= members:
        cuts = itertools.pairwise(kv * i // members for i in range(members + 1))
        return [(range(a * group, b * group), range(a, b)) for a, b in cuts]
    found = []
    for head in range(kv):
        count = members * (head + 1) // kv - members * head // kv
        for a, b in itertools.pairwise(group * i // count for i in range(count + 1)):
            found.append((range(head * group + a, head * group + b), range(head, head + (a < b))))
    return found


class _Needs:
    """The disjoint ranges of keys that each head group of `members` ranks needs from others."""

    def __init__(self, plan: Plan, owner: Tensor, members: int) -> None:
        _, _, k0, k1, _, _, rank = plan.tiles.t()
        head_group = rank // members
        source = head_group if plan.context_rows else owner[k0] // members
        self.is_remote = source != head_group
        self.head_groups = len(plan.indices_by_rank) // members
        pair = (head_group * self.head_groups + source)[self.is_remote]
        start, order = (pair * FAR + k0[self.is_remote]).sort()
        end = (pair * FAR + k1[self.is_remote])[order].cummax(0).values
        start = torch.maximum(start, F.pad(end, (1, 0))[:-1])
        self.pair = pair[order]
        self.start = start % FAR
        self.count = end - start
        rows = pair.new_zeros(self.head_groups**2).index_add_(0, self.pair, self.count)
        self.rows = rows.view(
            self.head_groups, -1
        )  # by the head group that needs them, and their source

    def indices(self, chosen: Tensor) -> Tensor:
        return expand(self.start[chosen], self.count[chosen])


def _seconds(plan: Plan, layer: Layer, speeds: Speeds, needs: _Needs) -> float:
    """What the slowest rank spends on receiving, in both passes, and on uneven heads."""
    flops, bandwidth, local_bandwidth = of_devices(speeds)
    size = len(plan.indices_by_rank)
    members = len(plan.indices_by_rank) // needs.head_groups
    sizes = [[*map(len, each)] for each in heads_of(layer, members)]
    q, kv = torch.tensor(sizes, dtype=torch.float64, device="cpu").t()
    own = q.new_tensor([*map(len, plan.indices_by_rank)]).view(-1, members)
    width = 2 * q + 2 * kv  # Q, K and V, and the gradient of the output
    local = (own.sum(1, keepdim=True) - own) * width + own * (width.sum() - width)
    passed = 2 * needs.rows + needs.rows.t()  # K/V in both passes, and their gradients
    node = torch.tensor(plan.nodes[::members], device="cpu")
    is_near = node[:, None] == node
    local += (passed * is_near).sum(1, keepdim=True) * 2 * kv
    remote = (passed * ~is_near).sum(1, keepdim=True) * 2 * kv * size / len({*plan.nodes})
    units = float((local / local_bandwidth + remote / bandwidth).max())
    q0, q1, k0, k1, low, high, _ = plan.tiles.t()
    pairs = float(((q1 - q0).double() * torch.minimum(k1 - k0, high - low + 1)).sum()) / size
    waiting = pairs * (float(q.max()) * members - layer.heads) * PAIR_FLOPS / flops
    return layer.width * (units * layer.dtype.itemsize + waiting)


def _head_group_sizes(plan: Plan, layer: Layer) -> list[int]:
    """Those that come into question, the largest first."""
    on_node = math.gcd(*(len([*run]) for _, run in itertools.groupby(plan.nodes)))
    if layer.cross or layer.split in ("keys", "queries"):
        return [1]
    if layer.split == "heads":
        return [on_node if on_node > 1 else len(plan.nodes)]
    return [size for size in range(on_node, 0, -1) if on_node % size == 0]


class Schedule:
    """All ranks choose the same head groups, since they have the same arguments but for `rank`."""

    def __init__(self, plan: Plan, layer: Layer, speeds: Speeds, rank: int, pads: bool) -> None:
        size = len(plan.indices_by_rank)
        counts = [*map(len, plan.indices_by_rank)]
        owner = torch.empty(sum(counts), dtype=torch.int64, device="cpu")
        owner[torch.cat([*plan.indices_by_rank])] = arange(size).repeat_interleave(
            owner.new_tensor(counts)
        )
        options = (_Needs(plan, owner, members) for members in _head_group_sizes(plan, layer))
        needs = min(options, key=lambda each: _seconds(plan, layer, speeds, each))
        self.size = size
        members = size // needs.head_groups
        head_group, self.member = divmod(rank, members)
        self.head_group = range(head_group * members, (head_group + 1) * members)

        # The all-to-all within the head group
        self.heads = heads_of(layer, members)
        self.counts = [counts[each] for each in self.head_group]
        queries, order = torch.cat([plan.indices_by_rank[each] for each in self.head_group]).sort()
        rows = order.new_tensor(self.counts)
        source = owner[queries] - self.head_group.start
        first = (rows.cumsum(0) - rows)[source]
        # For each token of the head group: the rows of earlier members and of its own, and its row
        # there.
        self.places = torch.stack([first, rows[source], order - first], 1)
        offsets = layer.heads, layer.heads + layer.kv_heads
        picked = [[*q, *(i + at for at in offsets for i in kv)] for q, kv in self.heads]
        self.picked = order.new_tensor([*itertools.chain(*picked)])  # of Q, K and V, side by side

        # K/V between the head groups
        self.passes = bool(needs.rows.any())
        self.receive = [0] * size
        self.send = [0] * size
        self.receive[self.member :: members] = needs.rows[head_group].tolist()
        self.send[self.member :: members] = needs.rows[:, head_group].tolist()
        self.sent = torch.searchsorted(
            queries, needs.indices(needs.pair % needs.head_groups == head_group)
        )
        received = needs.indices(needs.pair // needs.head_groups == head_group)
        keys = arange(plan.context_rows) if layer.cross else queries

        # A window that ends within other ranks' keys would need a call of its own.
        self.overlaps = plan.windows is None
        is_mine = plan.tiles[:, 6] // members == head_group
        tiles = plan.tiles[:, :6]
        is_mine &= bool(self.heads[self.member][0])
        is_later = needs.is_remote | (not self.overlaps)
        later = received if self.overlaps else torch.cat([keys, received])
        self.own = segments.calls(tiles[is_mine & ~is_later], queries, keys, None, pads)
        self.later = segments.calls(tiles[is_mine & is_later], queries, later, plan.windows, pads)
