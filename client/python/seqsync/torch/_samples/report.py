"""The part of `python -m seqsync.torch.check` that runs the kernels of installed libraries."""

from __future__ import annotations

import contextlib
import textwrap
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

import torch

from seqsync.torch._core.context import Context
from seqsync.torch._samples.comparison import SampleComparison, SampleOutcome
from seqsync.torch._samples.sample import Sample
from seqsync.torch._transport.group import Group

OK = "ok"
WRONG = "FAILED"
GATHERED = "gathered"
CANNOT_RUN = "cannot run"
MISSING = "not installed"


class Verdict(NamedTuple):
    kind: str
    detail: str = ""
    error: float | None = None

    def __str__(self) -> str:
        error = "" if self.error is None else f"{self.error:.1e}"
        return f"{error:10}{self.kind} {self.detail}".rstrip()


def check_kernels(samples: Mapping[str, Sample], device: torch.device, transport: str) -> bool:
    """Prints a verdict for each sample. Returns False if one differs from one process."""
    width = max(map(len, ["kernel", *samples])) + 2
    counts: Counter[str] = Counter()
    missing = set()
    with contextlib.closing(Context(torch.nn.Module(), transport=transport)) as context:
        group = context.runtime.group
        _say(group, "\nfused kernels, relative error against the same kernel in one process")
        _say(group, f"{'kernel':{width}}seqsync")
        for name, sample in samples.items():
            try:
                verdict = _judge(group, sample, device, transport)
            except Exception:  # the ranks may be in different collectives now, and cannot go on
                verdict = Verdict(WRONG, f"on rank {group.rank}, but runs in one process")
                print(f"{name:{width}}{verdict}", flush=True)
                raise
            counts[verdict.kind] += 1
            if verdict.kind == MISSING:
                missing.add(verdict.detail)
            else:
                _say(group, f"{name:{width}}{verdict}")
        if missing:
            _say(group, f"{MISSING}: {', '.join(sorted(missing))}")
        kinds = OK, WRONG, GATHERED, CANNOT_RUN, MISSING
        _say(group, ", ".join(f"{counts[kind]} {kind.lower()}" for kind in kinds))
    return not counts[WRONG]


def _say(group: Group, line: str) -> None:
    if group.rank == 0:
        print(line, flush=True)


def _judge(group: Group, sample: Sample, device: torch.device, transport: str) -> Verdict:
    """Returns the same verdict on all ranks, even if their GPUs or libraries differ."""
    obstacle = None
    try:
        comparison = SampleComparison(sample, device)
    except Exception as error:
        obstacle = _obstacle(sample, error)
    obstacles: list[Verdict | None] = group.objects(obstacle)
    for rank, obstacle in enumerate(obstacles):
        if obstacle:
            where = "" if all(obstacles) else f" (rank {rank})"
            return Verdict(obstacle.kind, obstacle.detail + where)

    outcomes: list[SampleOutcome] = group.objects(comparison.run_split(transport))
    outcome = max(outcomes, key=lambda x: x.error)
    if not outcome.is_right:
        where = f"on rank {outcomes.index(outcome)}, in {outcome.worst}"
        return Verdict(WRONG, where, outcome.error)
    if outcome.gathers:
        return Verdict(GATHERED, f"for {', '.join(outcome.gathers)}", outcome.error)
    return Verdict(OK, "", outcome.error)


def _obstacle(sample: Sample, error: Exception) -> Verdict:
    """Tells a missing library from one that fails, also for want of its own dependencies."""
    if isinstance(error, ModuleNotFoundError) and f"{sample.library}.".startswith(f"{error.name}."):
        return Verdict(MISSING, str(error.name))
    first_line, _, _ = str(error).strip().partition("\n")
    cause = textwrap.shorten(f"{type(error).__name__}: {first_line}", 160)
    return Verdict(CANNOT_RUN, f"even in one process: {cause}")
