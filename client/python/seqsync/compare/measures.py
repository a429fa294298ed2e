"""The figures of a run, and the differences between two runs, from the records of their ranks."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from seqsync._messages import format_size
from seqsync.compare.records import PRECISIONS as PRECISIONS
from seqsync.compare.records import (
    AutoChoices,
    BuffersOfStep,
    HelperRecord,
    Projection,
    RankRecord,
    SplitModel,
)
from seqsync.compare.records import difference as difference
from seqsync.compare.runs import CommandRun

_BUFFER_NORM_MIN = 0.01  # the mean of normalized features consists only of rounding errors
size_text = format_size
_Process = TypeVar("_Process", bound=RankRecord | HelperRecord)


@dataclass
class StepOfRun:
    """One step of a run. Lists have the values of all ranks, one rank after another."""

    batches: int
    checksums: list[int]
    learning_rates: list[float]  # each value once
    norms: list[float]
    weights: Projection
    gradient: Projection
    change: Projection
    seconds: float  # of the slowest rank


def steps_of(run: CommandRun) -> list[StepOfRun]:
    steps = []
    for index in range(run.steps):
        ranks = [x.steps[index] for x in run.ranks.values() if index < len(x.steps)]
        if not run.is_complete and len(ranks) < world_size(run):
            break
        rates = [rate for x in ranks for rate in x.learning_rates]
        steps.append(
            StepOfRun(
                batches=sum(x.batches for x in ranks),
                checksums=[x.checksum for x in ranks],
                learning_rates=list(dict.fromkeys(rates)),
                norms=[value for x in ranks for value in x.norms],
                weights=[value for x in ranks for value in x.weights],
                gradient=[value for x in ranks for value in x.gradient],
                change=[value for x in ranks for value in x.change],
                seconds=max(x.seconds for x in ranks),
            )
        )
    return steps


def buffer_differences(plain: CommandRun, other: CommandRun, index: int) -> dict[str, float]:
    """Returns the greatest difference of any rank in one step, for each group of buffers."""
    found: dict[str, float] = {}
    for update, expected in plain.buffers.items():
        if update.step != index or update not in other.buffers:
            continue
        for names, size in _buffers_of_rank(expected, other.buffers[update]):
            if size > found.get(names, 0):
                found[names] = size
    return found


def skipped_buffers(plain: CommandRun) -> list[str]:
    """Returns the buffers that the probe has not read, and the groups that are not finite."""
    names = []
    for buffers in plain.buffers.values():
        names += buffers.skipped
        for group in buffers.groups.values():
            if not all(math.isfinite(x) for projection in group.values() for x in projection):
                names += group
    return list(dict.fromkeys(names))


def _buffers_of_rank(plain: BuffersOfStep, other: BuffersOfStep) -> Iterator[tuple[str, float]]:
    """Yields the names and the difference of each group's changed buffers.

    The smaller of two differences counts. Whole buffers may contain uninitialized memory, and
    rounding may leave an element unchanged in only one run.
    """
    written = plain.written.keys() | other.written.keys()
    for group, expected in plain.groups.items():
        actual = other.groups.get(group, {})
        names = sorted(written & expected.keys() & actual.keys())
        of_all = _joint_difference(names, expected, actual)
        of_written = _joint_difference(names, plain.written, other.written)
        yield " and ".join(names), min(of_written, of_all)


def _joint_difference(
    names: list[str], reference: dict[str, Projection], other: dict[str, Projection]
) -> float:
    expected = [value for name in names for value in reference.get(name, ())]
    actual = [value for name in names for value in other.get(name, ())]
    return difference(expected, actual, _BUFFER_NORM_MIN)


def common_factor(reference: Projection, other: Projection) -> tuple[float, float]:
    """Returns the multiple of `reference` that is nearest to `other`, and the remaining difference.

    Rounding is nearly orthogonal to a gradient, and so leaves the factor close to 1.
    """
    if not 0 < difference(reference, other) < math.inf:
        return 1.0, 0.0
    norm = math.hypot(*reference)
    factor = sum(a * b for a, b in zip(reference, other, strict=True)) / norm**2
    return factor, math.dist([factor * value for value in reference], other) / norm


def have_equal_rates(a: StepOfRun, b: StepOfRun) -> bool:
    if len(a.learning_rates) != len(b.learning_rates):
        return False
    pairs = zip(a.learning_rates, b.learning_rates, strict=True)
    return all(math.isclose(x, y, rel_tol=1e-6) for x, y in pairs)


def world_size(run: CommandRun) -> int:
    return max((record.world_size for record in run.ranks.values()), default=0)


def precision(run: CommandRun) -> str:
    found = {record.precision for record in run.ranks.values()}
    return min(found, key=PRECISIONS.index, default="float32")


def rounding_precision(*runs: CommandRun) -> str:
    """Returns the lowest precision in which a plain and a split run may round differently."""
    found = {x.rounding_precision or x.precision for run in runs for x in run.ranks.values()}
    return min(found, key=PRECISIONS.index, default="float32")


def has_32_bits(precision: str) -> bool:
    return precision in ("float32", "float64")


def processes(run: CommandRun) -> list[RankRecord | HelperRecord]:
    return [*run.ranks.values(), *run.helpers]


def fullest(records: Iterable[_Process]) -> _Process:
    """Beside a process with a GPU, the host memory of one without does not count."""
    return max(records, key=lambda record: (bool(record.gpu), record.peak_bytes))


def peak_bytes(run: CommandRun) -> int | None:
    """Returns that of the fullest rank or helper."""
    return _peak(run, processes(run))


def script_peak_bytes(run: CommandRun) -> int | None:
    return _peak(run, run.ranks.values())


def helper_peak_bytes(run: CommandRun) -> int | None:
    return _peak(run, run.helpers)


def _peak(run: CommandRun, records: Collection[RankRecord | HelperRecord]) -> int | None:
    """A run that has ended early has not reached its peak."""
    if not (run.is_complete and records):
        return None
    found = fullest(records)
    return found.peak_bytes if found.gpu or not fullest(processes(run)).gpu else None


def outside_bytes(run: CommandRun) -> int | None:
    return max((x.outside_bytes for x in processes(run) if x.outside_bytes), default=None)


def step_seconds(run: CommandRun) -> float | None:
    """Returns the median without the first step, which includes the start of the script."""
    seconds = [step.seconds for step in steps_of(run)[1:]]
    return statistics.median(seconds) if seconds else None


def models_of(run: CommandRun) -> list[SplitModel]:
    """Returns the models of the rank whose group has split the most batches.

    Of that group, it takes the rank that keeps the most activations.
    """
    lists = [record.models for record in run.ranks.values()]
    lists.sort(key=lambda models: -sum(x.activation_share or 0 for x in models))
    return max(lists, key=lambda models: sum(x.split_batches for x in models), default=[])


def auto_choices(run: CommandRun) -> list[AutoChoices]:
    """Returns for each class of models the batches of all ranks, and the lowest limit."""
    of_ranks = [model for record in run.ranks.values() for model in record.auto]
    totals = []
    for name in sorted({x.name for x in of_ranks}):
        parts = [x for x in of_ranks if x.name == name]
        batches = sum(x.batches for x in parts)
        fitting = sum(x.fitting_batches for x in parts)
        limit = min((x.most_tokens for x in parts if x.most_tokens is not None), default=None)
        totals.append(AutoChoices(name, parts[0].ranks, batches, fitting, limit))
    return totals


def has_other_masks(run: CommandRun) -> bool:
    return any(model.has_other_masks for x in run.ranks.values() for model in x.models)
