"""A Trainer with gradient accumulation, whose ranks meet only once in a step of the plain run.

So many micro-batches would take too long to trace. Some lengths are traced, whole and in a turn,
and the others are interpolated. seqsync's own decision and the daemon then route each micro-batch.
"""

import dataclasses
import functools
import os
import random
from typing import NamedTuple
from unittest import mock

import numpy
import torch
from result_rows import TimeTarget, exact_row

from dry_run import ranks, steady, turns, workloads
from dry_run.workloads import GROUP, K
from seqsync.torch._internals import tree
from seqsync.torch._split.calls import beginning, fitting_facts, skipping
from seqsync.torch._split.decision import agreement
from seqsync.torch._split.model import watched
from seqsync.torch._split.prediction.ahead import Ahead

WHOLE = 16, 512, 2 * K, 8 * K, 16 * K, 32 * K
IN_TURNS = 4 * K, 16 * K, 32 * K
MICRO_BATCHES = 480  # of each rank
# By the longest document and the accumulation
TARGETS = {
    (8 * K, 4): TimeTarget(1.03),
    (8 * K, 8): TimeTarget(1.03),
    (8 * K, 16): TimeTarget(1.03),
    (16 * K, 4): TimeTarget(1.03),
    (16 * K, 8): TimeTarget(1.03),
    (16 * K, 16): TimeTarget(1.03),
    (32 * K, 4): TimeTarget(0.67),
    (32 * K, 8): TimeTarget(0.76),
    (32 * K, 16): TimeTarget(0.91),
}
COMPARISON = workloads.Comparison(
    workloads.Documents(),
    "auto",
    workloads.one_long(32 * K, 16),
    [workloads.Row("", None, [(1, (tokens,) * GROUP) for tokens in WHOLE])],
    has_fsdp=False,
)


class Times(NamedTuple):
    """Holds the seconds of the traced lengths."""

    whole: list[float]
    in_turns: list[float]  # on all ranks

    def of_whole(self, tokens):
        return numpy.interp(tokens, WHOLE, self.whole)

    def of_turn(self, tokens, size):
        """A smaller group has the host's time of the largest, and that one's best efficiency."""
        on_gpus = self.of_whole(tokens) * self.in_turns[-1] / self.whole[-1] * GROUP / size
        return max(numpy.interp(tokens, IN_TURNS, self.in_turns), on_gpus)


def run(name):
    plain, factors, token_bytes = turns.plain_run(COMPARISON)
    job = turns.job_of(COMPARISON, [workloads.one_long(tokens, 16) for tokens in IN_TURNS])
    train = functools.partial(_trace_and_route, token_bytes)
    traced, routes = zip(*ranks.run(job, train=train, memory_mib=turns.H100_MIB), strict=True)
    yield steady.row(name, sum(x.early_work for steps in traced for x in steps))
    for speed, factor in factors.items():
        seconds_of = functools.partial(turns.seconds_of, job, host_factor=factor)
        without = Times(list(map(seconds_of, plain.values())), [])
        seconds = list(map(seconds_of, zip(*traced, strict=True)))
        yield from _rows(f"{name}, {speed} host", routes[0], without, seconds)


def _rows(name, routes, without, seconds):
    """`seconds` are those of the traced steps with the variable."""
    count = len(IN_TURNS)
    shortest = seconds[count]  # which follows each traced turn, on the other ranks
    with_auto = Times(seconds[count:], [x - shortest for x in seconds[:count]])
    print(f"whole {WHOLE}: {numpy.round(with_auto.whole, 2)} s, plain {numpy.round(without[0], 2)}")
    print(f"in turns {IN_TURNS}: {numpy.round(with_auto.in_turns, 2)} s")
    for (longest, accumulation), target in TARGETS.items():
        batches = _draw(longest)
        title = f"{name}: documents up to {longest // K}k, accumulation {accumulation}"
        met = [route for route in routes[longest, accumulation] if route]
        split = sum(size > 1 for route in met for size in route)
        print(f"{title}: {len(met)} meetings and {split} turns in {len(batches)} micro-batches")
        before = _seconds(batches, [None] * len(batches), accumulation, without)
        in_trainer = _seconds(batches, routes[longest, accumulation], accumulation, with_auto)
        in_own_loop = _seconds(batches, routes[longest, 1], accumulation, with_auto)
        yield exact_row(
            f"{title}, Trainer over the plain run", in_trainer / before, "ratio", target
        )
        yield exact_row(f"{title}, another loop over that", in_own_loop / before, "ratio")
    for longest in sorted({longest for longest, _ in TARGETS}):
        ratio = _ratio_if_both_meet(_draw(longest), routes[longest, 1], without, with_auto)
        title = f"{name}: documents up to {longest // K}k, a loop that meets at every call anyway"
        yield exact_row(title, ratio, "ratio")


def _ratio_if_both_meet(batches, routes, without, with_auto):
    """TRL's trainers gather metrics in each micro-batch, so their plain run meets there too."""
    before = _seconds(batches, [None] * len(batches), 1, without)
    return _seconds(batches, routes, 1, with_auto) / before


def _draw(longest):
    """Returns the tokens of all ranks for each micro-batch."""
    draw = functools.partial(workloads.draw_document, random.Random(0), longest)
    return [[draw() for _ in range(GROUP)] for _ in range(MICRO_BATCHES)]


def _seconds(batches, routes, accumulation, times):
    """A route has the ranks for each rank's batch, or is None without a meeting.

    Trainer waits for its GPU after each micro-batch, so a meeting waits for the slowest one.
    """
    clocks = numpy.zeros(GROUP)
    for number, (tokens, route) in enumerate(zip(batches, routes, strict=True)):
        if route or number % accumulation == 0:
            clocks[:] = clocks.max()
        for rank, size in enumerate(route or [1] * GROUP):
            first = rank // size * size
            added = times.of_turn(tokens[rank], size) if size > 1 else times.of_whole(tokens[rank])
            clocks[first : first + size] += added
    return clocks.max()


def _trace_and_route(token_bytes, job):
    with turns.split_model(COMPARISON, token_bytes, job) as train:
        with mock.patch.dict(os.environ, SEQSYNC_SPLIT_ABOVE="16"):
            traced = train(job)
        whole = dataclasses.replace(job, batches=[(x,) * GROUP for x in WHOLE], warm_up=0)
        traced += train(whole)
        if torch.distributed.get_rank():
            return traced, None
        (watching,) = watched.models()
        tree.share()
        rows = [*TARGETS, *((longest, 1) for longest, _ in TARGETS)]
        return traced, {row: list(_routes(watching, _draw(row[0]), row[1])) for row in set(rows)}


def _routes(model, batches, accumulation):
    """Decides for all ranks, as `Beginning` does for one."""
    aheads = [Ahead() for _ in range(GROUP)]
    for start in range(0, len(batches), accumulation):
        step = [list(map(_inputs, tokens)) for tokens in batches[start : start + accumulation]]
        for ahead, own in zip(aheads, zip(*step, strict=True), strict=True):
            ahead.begin_step(own)
        skips = 0
        for of_ranks in step:
            for ahead in aheads:
                ahead.begin_batch()
            if skips:
                skips -= 1
                yield None
                continue
            summaries = list(map(functools.partial(_summary, model), aheads, of_ranks))
            skips = agreement.meetings_to_skip(summaries)
            yield beginning.ranks_of_calls(model, model.module, summaries, has_gradients=True)


def _inputs(tokens):
    ids = torch.empty(1, tokens, dtype=torch.long, device="cuda")
    return {"input_ids": ids, "labels": ids}


def _summary(model, ahead, inputs):
    model.short_calls.ahead = ahead
    shape = skipping._shape_of(model, inputs)
    own = fitting_facts.assess(model, model.module, inputs, shape, in_trainer=True)
    summary = agreement.Summary(
        size=1,
        fits_whole=own.fit.is_whole,
        least_ranks=own.fit.least_ranks or GROUP,
        peaks=own.peaks,
        cost=fitting_facts.cost_for_balance(model, model.module, own, shape),
    )
    return skipping.looking_ahead(model, model.module, inputs, shape, summary)[0]
