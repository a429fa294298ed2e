"""Runs the catalogue and gives each case a verdict."""

import contextlib
import sys
import time
from typing import NamedTuple

from support.parity import TOLERANCE

from model_sweep import catalogue, measure
from model_sweep.ranks import Failure, Ranks, leave_jobs
from model_sweep.report import TOP

TRACES = TOP / "build" / "model-sweep"


class Outcome(NamedTuple):
    case: catalogue.Case
    verdict: str  # right, refused, failed, wrong, or unbuilt if one process cannot run it
    note: str = ""
    error: float | None = None
    share: float | None = None
    precise_error: float | None = None  # in float64, if `error` is beyond the tolerance


def judge(ranks, case, padded):
    reference = None
    try:
        reference = ranks.first(measure.whole, case.name, padded)
        runs = ranks.all(measure.split, case.name, padded)
        ranks.all(leave_jobs)
    except Failure as failure:
        TRACES.mkdir(parents=True, exist_ok=True)
        (TRACES / f"{case.name}.txt").write_text(failure.trace or failure.summary)
        verdict = "refused" if failure.refused else "failed" if reference else "unbuilt"
        return Outcome(case, verdict, failure.summary)
    (error, place), precise = measure.worst_error(runs, reference), None
    if TOLERANCE < error <= measure.LARGEST_ROUNDING_ERROR:
        with contextlib.suppress(Failure):  # Some models do not run in float64.
            exact = ranks.first(measure.in_float64, case.name, padded, False)
            precise = measure.worst_error(
                ranks.all(measure.in_float64, case.name, padded, True), exact
            )[0]
            ranks.all(leave_jobs)
    is_right = (error if precise is None else precise) <= TOLERANCE
    verdict, note = ("right", runs[0].gather) if is_right else ("wrong", place)
    return Outcome(case, verdict, note, error, measure.share(runs, reference), precise)


def run(only, count, padded, deadline):
    cases = [
        case
        for case in catalogue.cases().values()
        if (case.text or not padded) and (not only or only.search(f"{case.family}/{case.name}"))
    ]
    if not cases:
        sys.exit(f"error: no {'text ' * padded}case matches {only.pattern}")
    outcomes = []
    with Ranks(count, deadline) as ranks:
        for case in cases:
            start = time.monotonic()
            outcomes.append(outcome := judge(ranks, case, padded))
            error = "" if outcome.error is None else f"{outcome.error:.0e}"
            error += "" if outcome.precise_error is None else f"/{outcome.precise_error:.0e}"
            share = "" if outcome.share is None else f"{outcome.share:.1%}"
            figures = f"{error:<11} {share:>6} {time.monotonic() - start:5.1f} s"
            print(
                f"{case.name:<30} {outcome.verdict:<7} {figures}  {outcome.note:.200}", flush=True
            )
    if any(outcome.error is None for outcome in outcomes):
        print(f"tracebacks: {TRACES}")
    return outcomes
