"""Made-up records of runs, and changes to them."""

import copy
import random

from seqsync.compare.records import RankRecord, SplitModel, StepOfRank
from seqsync.compare.runs import CommandRun, Ending
from seqsync.compare.verdict import VerdictKind


def vector(seed):
    stream = random.Random(seed)
    return [stream.gauss(0, 1) for _ in range(256)]


def run(*changes, precision="float32"):
    """A run of 3 steps on one rank. Each of `changes` then gets it."""
    model = SplitModel("Net", True, 3, 0, 1.0, 0.5, [("sort", "/home/me/net.py:7", 4096)], False)
    record = RankRecord(0, 1, 1, "", {}, precision=precision, peak_bytes=1 << 30, models=[model])
    for n in range(3):
        record.steps.append(
            StepOfRank(1, n, 1, [0.1], [5.0], vector(0), vector(1 + n), vector(4 + n), 1)
        )
    result = CommandRun("run", Ending.STOPPED, {0: record})
    for change in changes:
        change(result)
    return result


def in_steps(name, function):
    def change(run):
        for step in run.ranks[0].steps:
            setattr(step, name, function(getattr(step, name)))

    return change


def noise(size, seed=100, name="gradient"):
    return in_steps(name, lambda x: [a + size * b for a, b in zip(x, vector(seed), strict=True)])


def times(factor, name="gradient"):
    return in_steps(name, lambda x: [factor * a for a in x])


def in_model(**values):
    return lambda run: vars(run.ranks[0].models[0]).update(values)


def ending(value):
    return lambda run: setattr(run, "ending", value)


def from_step(number, change):
    def change_later_steps(run):
        earlier = copy.deepcopy(run.ranks[0].steps[: number - 1])
        change(run)
        run.ranks[0].steps[: number - 1] = earlier

    return change_later_steps


AMPLIFIED = from_step(2, noise(0.1, 102))
SAME, DIFFERENT, UNDECIDED = VerdictKind
