"""What a rank sends, receives and computes in a layer whose tensors stay on the device.

Consecutive ranks form a head group. An all-to-all gives each of them all tokens of the head group
for some of the heads, as in Ulysses. Ranks with the same heads then pass the K/V that the plan's
tiles need between the head groups. Head groups of one rank give plain K/V passing, and one head
group gives plain Ulysses.

K/V pass in rounds of a bounded size, so a rank's memory does not grow with the number of nodes.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from seqsync.torch._plan import segments
from seqsync.torch._plan.indices import Ranges, arange, expand
from seqsync.torch._plan.mask import Mask
from seqsync.torch._plan.runs import Runs, Shares
from seqsync.torch._plan.segments import FAR, VarlenCall
from seqsync.torch._plan.shapes import Layer
from seqsync.torch._plan.whole import WholeSequences
from seqsync.torch._plan.workload import (
    MERGE_SECONDS,
    MERGE_SLOWDOWN,
    PAIR_FLOPS,
    Speeds,
    of_devices,
)

ROUND_NODES = 2  # in a round, a rank sends and receives at most the tokens of so many nodes


class Plan(NamedTuple):
    """The daemon's plan for one mask, of all ranks."""

    chunks: Tensor  # rows (rank, first token, tokens), which ascend in that order
    nodes: Sequence[int]
    tiles: Tensor  # as for `segments.calls`, and then the rank that computes each
    windows: Tensor | None
    context_rows: int  # in cross-attention, of the keys that every rank has
    lengths: Sequence[int] = ()  # of the sequences, in self-attention
    masks: Sequence[Mask] = ()
    shares: Shares = ()

    def counts(self) -> Tensor:
        """Returns the number of tokens of each rank."""
        rank, _, tokens = self.chunks.unbind(1)
        return tokens.new_zeros(len(self.nodes)).index_add_(0, rank, tokens)


class Round(NamedTuple):
    """One exchange of K/V between head groups, and the kernel calls on the K/V that arrive."""

    send: list[int]  # the number of rows, for each head group
    receive: list[int]
    sent: Ranges  # the rows of this rank's K/V
    calls: list[VarlenCall]


def heads_of(layer: Layer, members: int, shares: Shares = ()) -> list[tuple[range, range]]:
    """The query heads and the K/V heads of each member of a head group. Both may be empty.

    A member has whole groups of query heads, or a part of one group.
    """
    kv = layer.kv_heads
    group = layer.heads // layer.kv_heads
    if kv >= members:
        bounds = [kv * i // members for i in range(members + 1)]
        if len(shares) == members:
            bounds = [0, *itertools.accumulate(Runs.in_proportion(kv, shares).lengths.tolist())]
        cuts = itertools.pairwise(bounds)
        return [(range(a * group, b * group), range(a, b)) for a, b in cuts]
    found = []
    for head in range(kv):
        count = members * (head + 1) // kv - members * head // kv
        for a, b in itertools.pairwise(group * i // count for i in range(count + 1)):
            found.append((range(head * group + a, head * group + b), range(head, head + (a < b))))
    return found


def _key_owners(plan: Plan) -> Tensor:
    """Returns the rank that has the keys of each tile."""
    k0 = plan.tiles[:, 2]
    rank = plan.tiles[:, 6]
    if plan.context_rows:
        return rank
    owners, first, _ = plan.chunks.unbind(1)
    first, order = first.sort()
    return owners[order][torch.searchsorted(first, k0.contiguous(), right=True) - 1]


class _Needs:
    """The disjoint ranges of keys that each head group of `members` ranks needs from others."""

    def __init__(self, plan: Plan, key_owners: Tensor, members: int) -> None:
        _, _, k0, k1, _, _, rank = plan.tiles.t()
        target = rank // members
        source = key_owners // members
        is_remote = source != target
        self.head_groups = len(plan.nodes) // members
        pair = (target * self.head_groups + source)[is_remote]
        start, order = (pair * FAR + k0[is_remote]).sort()
        end = (pair * FAR + k1[is_remote])[order].cummax(0).values
        start = torch.maximum(start, F.pad(end, (1, 0))[:-1])
        self.pair = pair[order]
        self.start = start % FAR
        self.count = end - start
        rows = pair.new_zeros(self.head_groups**2).index_add_(0, self.pair, self.count)
        self.rows = rows.view(self.head_groups, -1)  # [target, source]

    def between(self, target: Tensor | int, source: Tensor | int) -> tuple[Tensor, Tensor]:
        """Returns the first keys and the lengths of the ranges from `source` to `target`."""
        pairs = torch.as_tensor(target * self.head_groups + source, device="cpu")
        first = torch.searchsorted(self.pair, pairs)
        chosen = expand(first, torch.searchsorted(self.pair, pairs, right=True) - first)
        return self.start[chosen], self.count[chosen]

    def rounds(self, rows_max: int) -> list[list[int]]:
        """Returns the distances from source to target, around a ring, that each round serves.

        A round takes further distances while no head group sends or receives over `rows_max`. So
        sparse traffic, as of packed documents, needs one round on any number of nodes.
        """
        groups = arange(self.head_groups)
        found: list[list[int]] = []
        load = groups.new_zeros(2, self.head_groups)
        for distance in range(1, self.head_groups):
            received = self.rows[groups, groups.roll(distance)]
            if not received.any():
                continue
            added = torch.stack([received, received.roll(-distance)])
            load += added
            if not found or load.max() > rows_max:
                found.append([])
                load = added
            found[-1].append(distance)
        return found


def _round_rows(plan: Plan, members: int) -> int:
    """Returns the most rows of a round. The traffic of a job on one node always fits."""
    largest = int(plan.counts().view(-1, members).sum(1).max())
    head_groups_on_node = max(Counter(plan.nodes[::members]).values())
    return ROUND_NODES * head_groups_on_node * largest


def _seconds(plan: Plan, layer: Layer, speeds: Speeds, needs: _Needs) -> float:
    """What the slowest rank spends in both passes on receiving, uneven heads and slow kernels."""
    flops, bandwidth, local_bandwidth = of_devices(speeds)
    size = len(plan.nodes)
    members = len(plan.nodes) // needs.head_groups
    sizes = [[*map(len, each)] for each in heads_of(layer, members)]
    q, kv = torch.tensor(sizes, dtype=torch.float64, device="cpu").t()
    own = plan.counts().double().view(-1, members)
    width = 2 * q + 2 * kv  # Q, K and V, and the gradient of the output
    traded = (own.sum(1, keepdim=True) - own) * width + own * (width.sum() - width)
    on_node = size / len({*plan.nodes})
    far_share = max(members - on_node, 0) / max(members - 1, 1)
    passed = 2 * needs.rows + needs.rows.t()  # K/V in both passes, and their gradients
    node = torch.tensor(plan.nodes[::members], device="cpu")
    is_near = node[:, None] == node
    local = traded * (1 - far_share) + (passed * is_near).sum(1, keepdim=True) * 2 * kv
    remote = traded * far_share + (passed * ~is_near).sum(1, keepdim=True) * 2 * kv
    units = float((local / local_bandwidth + remote * on_node / bandwidth).max())

    q0, q1, k0, k1, low, high, _ = plan.tiles.t()
    pairs = float(((q1 - q0).double() * torch.minimum(k1 - k0, high - low + 1)).sum()) / size
    slowdown = layer.merge_slowdown if needs.rows.any() else 1
    lost_heads = float(q.max()) * members * slowdown - layer.heads
    seconds = layer.width * (units * layer.dtype.itemsize + pairs * lost_heads * PAIR_FLOPS / flops)
    return seconds + MERGE_SECONDS * (slowdown > 1)


def _head_group_sizes(plan: Plan, layer: Layer) -> list[int]:
    """Those that come into question, the largest first."""
    size = len(plan.nodes)
    on_node = math.gcd(*(len([*run]) for _, run in itertools.groupby(plan.nodes)))
    if layer.cross or layer.split in ("keys", "queries"):
        return [1]
    if layer.split == "heads" or plan.shares:  # All K/V might not fit the smallest GPU.
        return [on_node if on_node > 1 else size]
    # Trading heads between nodes moves more bytes, but it keeps the script's kernel.
    across_nodes = [size] if layer.merge_slowdown > MERGE_SLOWDOWN and size > on_node else []
    return across_nodes + [members for members in range(on_node, 0, -1) if on_node % members == 0]


class Schedule:
    """All ranks choose the same head groups, since they have the same arguments but for `rank`."""

    def __init__(self, plan: Plan, layer: Layer, speeds: Speeds, rank: int, pads: bool) -> None:
        size = len(plan.nodes)
        key_owners = _key_owners(plan)
        options = [_Needs(plan, key_owners, members) for members in _head_group_sizes(plan, layer)]
        needs = options[0]
        if len(options) > 1:
            needs = min(options, key=lambda each: _seconds(plan, layer, speeds, each))
        members = size // needs.head_groups
        head_group, self.member = divmod(rank, members)
        self.head_group = range(head_group * members, (head_group + 1) * members)
        self.same_heads = range(self.member, size, members)  # a rank of each head group

        # The all-to-all within the head group
        self.heads = heads_of(layer, members, plan.shares)
        self.counts: list[int] = plan.counts().view(-1, members)[head_group].tolist()
        _, first, count = plan.chunks[plan.chunks[:, 0] // members == head_group].t()
        queries, order = Ranges(first, count).sort()
        # The rows of the members' shards, end to end, in the order of the tokens; and the inverse.
        self.order = order.unless_all(order.total) if order.total else None
        self.inverse_order = self.order and order.sort()[1]

        # The tiles of the head group
        is_mine = plan.tiles[:, 6] // members == head_group
        is_mine &= bool(self.heads[self.member][0])
        tiles = plan.tiles[is_mine, :6]
        tile_sources = key_owners[is_mine] // members
        is_own = tile_sources == head_group
        own_keys = Ranges.up_to(plan.context_rows) if layer.cross else queries

        def calls(chosen: Tensor, keys: Ranges) -> list[VarlenCall]:
            return segments.calls(tiles[chosen], queries, keys, plan.windows, pads)

        # K/V between the head groups. A window that is cut takes more kernel calls, so if one
        # round brings all of its keys, they are appended to the own ones.
        rounds = needs.rounds(_round_rows(plan, members))
        self.whole: WholeSequences | None = None  # if no head group needs the K/V of another
        if plan.lengths and not rounds:
            self.whole = WholeSequences.find(plan.lengths, plan.masks, queries)
        self.appends = plan.windows is not None and len(rounds) == 1
        self._find_own = list if self.appends else functools.partial(calls, is_own, own_keys)
        self.rounds: list[Round] = []
        for distances in map(count.new_tensor, rounds):
            targets = ((head_group + distances) % needs.head_groups).sort().values
            sources = ((head_group - distances) % needs.head_groups).sort().values
            first_sent, count_sent = needs.between(targets, head_group)
            keys = Ranges(*needs.between(head_group, sources))
            chosen = torch.isin(tile_sources, sources)
            if self.appends:
                keys = own_keys.followed_by(keys)
                chosen |= is_own
            self.rounds.append(
                Round(
                    send=self._by_head_group(targets, needs.rows[targets, head_group]),
                    receive=self._by_head_group(sources, needs.rows[head_group, sources]),
                    sent=Ranges(queries.count_below(first_sent), count_sent),
                    calls=calls(chosen, keys),
                )
            )

    @functools.cached_property
    def own(self) -> list[VarlenCall]:
        """The calls on the head group's own K/V. The script's function needs none."""
        return self._find_own()

    def _by_head_group(self, head_groups: Tensor, rows: Tensor) -> list[int]:
        """Returns split sizes with `rows` for `head_groups`, and 0 for the others."""
        sizes = rows.new_zeros(len(self.same_heads))
        sizes[head_groups] = rows
        return sizes.tolist()
