"""Placements and routes that are computed from ranges equal those from a table of all tokens."""

import random
import weakref
from types import SimpleNamespace

import pytest
import torch
from support.sharded.calls import host

from seqsync.torch._plan import tables
from seqsync.torch._plan.runs import Runs
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.placement import NOBODY, Basis, Split, deciding_axis
from seqsync.torch._sharded.rules import convolution, rows, shapes
from seqsync.torch._transport.layout import Layout

SIZE = 3


class Rank:
    """A group as one rank sees it, whose all-to-all goes through a shared dictionary."""

    def __init__(self, rank, size=SIZE, sent=None):
        self.rank = rank
        self.size = size
        self.sent = sent

    def exchange(self, x, send, receive):
        self.sent[self.rank] = x.split(send)
        if len(self.sent) < self.size:  # the first round only collects what the ranks send
            return x.new_zeros(sum(receive))
        parts = [self.sent[rank][self.rank] for rank in range(self.size)]
        assert [len(part) for part in parts] == receive
        return torch.cat(parts)


def call_on(group):
    runtime = SimpleNamespace(group=group, step_count=0, tables=tables.Tables())
    return SplitCall(SimpleNamespace(runtime=runtime))


def random_ranks(r, total):
    ranks = []
    longest = r.choice([1, 4, 20])
    while len(ranks) < total:
        ranks += [r.randrange(NOBODY, SIZE)] * r.randint(1, longest)
    return torch.tensor(ranks[:total], dtype=torch.int64)


def where(mask):
    return mask.flatten().nonzero()[:, 0].tolist()


def test_runs_equal_tables():
    r = random.Random(0)
    for _ in range(300):
        table = random_ranks(r, r.randrange(30))
        runs = Runs.of(table)
        start, stop = r.choices(range(35), k=2)
        n = r.randint(1, 4)
        for actual, expected in [
            (runs.slice(start, stop, n), table[start:stop:n]),
            (runs.tile(n), table.repeat(n)),
            (runs.stretch(n), table.repeat_interleave(n)),
            (Runs.cat([runs, runs.slice(0, stop)]), torch.cat([table, table[:stop]])),
            (Runs.blocks(stop, n), torch.arange(stop) * n // max(stop, 1)),
        ]:
            assert actual.table().tolist() == expected.tolist()
            assert actual.key == Runs.of(expected).key


def test_placements_equal_tables():
    r = random.Random(1)
    for _ in range(300):
        rank = r.randrange(SIZE)
        call = call_on(Rank(rank))
        shape = r.randint(2, 4), r.randint(2, 12)
        table = random_ranks(r, shape[0] * shape[1]).view(shape)
        placement = call.placement(table)
        assert placement.local_indices.tolist() == where(table == rank)
        assert placement.skipped.tolist() == where(table == NOBODY)
        by_rank = [where(table == each) for each in range(SIZE)]
        assert [
            x.tolist() for x in placement.layout.order.split(placement.layout.counts)
        ] == by_rank
        assert placement.is_sorted == (placement.layout.order.tolist() == [*range(table.numel())])

        filled = table.clone()
        filled[table == NOBODY] = call.blocks(len(placement.skipped)).ranks.long()
        assert moves.with_padding(call, placement) == call.placement(filled)

        lines = table[:, :1], table[:1]
        for axis, line in enumerate(lines):
            split = Split((axis,), call.placement(line.flatten()))
            assert moves.widen(call, split, (0, 1), shape) == call.placement(line.expand(shape))
        deciding = [(i, x.flatten().tolist()) for i, x in enumerate(lines) if (table == x).all()]
        found = deciding_axis(placement.runs, shape)
        assert ([(found[0], found[1].table().tolist())] if found else []) == deciding[-1:]

        index = tuple(slice(r.randrange(3), r.randint(1, n), r.randint(1, 3)) for n in shape)
        ranges = [range(n)[item] for n, item in zip(shape, index, strict=True)]
        target, kept = rows._plan_slice(call, placement, ranges)
        assert target == call.placement(table[index])
        numbers = torch.arange(table.numel()).view(shape)[index]
        assert torch.equal(placement.local_indices[kept], numbers[table[index] == rank])


def test_moves_equal_indexing():
    r = random.Random(2)
    for _ in range(200):
        total = r.randrange(30)
        table = random_ranks(r, total)
        held = [(table == rank).nonzero()[:, 0].roll(r.randrange(2)) for rank in range(SIZE)]
        values = {row: row + 1 for row in where(table != NOBODY)}
        holders = sorted(r.choices(range(SIZE), k=r.randrange(8)))
        first = [r.randint(-4, total + 2) for _ in holders]
        lengths = [r.randrange(12) for _ in holders]
        expected = {rank: [] for rank in range(SIZE)}
        for rank, start, length in zip(holders, first, lengths, strict=True):
            expected[rank] += [values.get(row, 0) for row in range(start, start + length)]

        held_rows = torch.cat(held)
        owners = [rank for rank in range(SIZE) for _ in held[rank]]
        sent = {}
        actual = {}
        for rank in [*range(SIZE)] * 2:
            group = Rank(rank, sent=sent)
            source = Layout.of_ranges(group, owners, held_rows, [1] * len(owners), total)
            target = Layout.of_ranges(group, holders, first, lengths, total)
            actual[rank] = source.move(held[rank] + 1, target).tolist()
        assert actual == expected


def test_halos_need_no_table_of_all_tokens():
    call = call_on(Rank(7, size=512))
    source = call.blocks(1 << 40)
    axis = convolution.KernelAxis(source.total, stride=1, padding=3, reach=6, output_padding=None)
    assert source.layout.received(convolution._plan(call, source, axis).halos) == 6
    assert source.meter.nbytes < 1 << 20


@pytest.mark.parametrize("size", [8, 16, 32, 64])
def test_the_patches_of_a_real_clip_get_equal_shares(size):
    call = call_on(Rank(0, size))
    grid = torch.Size([1, 5120, 21, 45, 80])
    for axis in (2, 3, 4):
        placement = call.placement(Runs.blocks(grid[axis], size), Basis.PATCHES)
        patches = SimpleNamespace(shape=grid, axes=(axis,), placement=placement, numel=grid.numel)
        plan = shapes._plan_reshape(call, patches, torch.Size([1, 5120, 75600]))
        counts = plan.placement.layout.counts
        assert max(counts) - min(counts) <= 1 and sum(counts) == 75600


@pytest.mark.parametrize("change, indices", [({"rank": 1}, [2, 3]), ({"size": 2}, [0, 1, 2])])
def test_tables_follow_a_changed_group(change, indices):
    call = call_on(Rank(0))
    assert call.blocks(6).local_indices.tolist() == [0, 1]
    vars(call.group).update(change)
    assert SplitCall(call.context).blocks(6).local_indices.tolist() == indices


def test_tables_keep_no_placement_of_another_model():
    call = call_on(Rank(0))
    for placement in call_on(Rank(0)).blocks(6), call.blocks(6):
        assert call.table(("itself", placement), lambda: placement) is placement  # noqa: B023


def kept_and_dropped():
    model = host()
    blocks = []
    values = []

    def step():
        blocks.append(weakref.ref(running.call.blocks(100)))
        values.append(running.call.memo("value", object))

    model(step)
    model(step)
    kept = blocks[0]()
    assert kept is not None and kept is blocks[1]()
    assert values[0] is not values[1]
    model(lambda: len(running.call.blocks(tables.BYTES_MAX // 2).ranks))
    model(step)
    assert blocks[2]() == kept and blocks[2]() is not kept


def test_only_tables_outlive_a_call_and_only_while_they_are_small(ranks):
    ranks(kept_and_dropped)
