"""The rows that benchmarks print and write as JSON, and the options that they share.

A row says whether it meets its target, and whether it has regressed. Only a regression fails the
benchmark, and a time never regresses. See "Targets and regressions" in README.md.

It imports no other library, because `trainers` runs without PyTorch.
"""

import argparse
import json
import math
import os
import platform
import statistics
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

COUNT_SPREAD = 0.02  # covers the rounding of a recorded figure


class Target(NamedTuple):
    """The goal of a count or an error, and the figure that has been reached.

    A plain number is a goal without a figure.
    """

    goal: float | None
    reached: float | None = None
    spread: float = COUNT_SPREAD  # as a fraction of `reached`


class TimeTarget(NamedTuple):
    """The same for a time or a rate. It depends on the machine, so a miss fails no benchmark."""

    goal: float | None
    reached: float | None = None


def verdict(value, target, is_minimum=False):
    """The keys of a row that judge its value. None and NaN fail every comparison."""
    if not isinstance(target, Target | TimeTarget):
        target = Target(target)
    goal, reached = target.goal, target.reached
    spread = None

    def is_within(limit):
        return value is not None and (value >= limit if is_minimum else value <= limit)

    ok = None if goal is None else is_within(goal)
    if isinstance(target, TimeTarget):
        regressed = value is None or math.isnan(value)
    elif reached is None:
        regressed = value is None or ok is False
    else:
        spread = target.spread
        margin = abs(reached) * spread
        regressed = not is_within(reached - margin if is_minimum else reached + margin)
    return {
        "target": goal,
        "ok": ok,
        "reached": reached,
        "reached_spread": spread,
        "regressed": regressed,
        "is_time": isinstance(target, TimeTarget),
    }


def exact_row(name, value, unit, target=None, is_minimum=False):
    """A figure without rounds, such as a count or an error. It may be 0."""
    figure = {"name": name, "value": value, "unit": unit, "spread": 0}
    return figure | verdict(value, target, is_minimum)


def row(name, values, unit, target=None, value=None, is_minimum=False):
    """`values` are those of the rounds. The row has their median, unless a `value` is given.

    A value of 0 or less fails a row with a target, since it shows that nothing was measured.
    """
    value = statistics.median(values) if value is None else value
    result = exact_row(name, value, unit, target, is_minimum)
    if value:
        result["spread"] = (max(values) - min(values)) / value
    if target is not None and value <= 0:
        result |= verdict(None, target)
    return result


def ratio_row(name, values, references, target=None):
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return row(name, ratios, "ratio", target)


def verdict_text(each):
    parts = []
    if each["target"] is not None:
        parts.append(f"target {each['target']:g}, {'met' if each['ok'] else 'missed'}")
    if each["reached"] is not None:
        spread = "" if each["is_time"] else f" ± {each['reached_spread']:.0%}"
        parts.append(f"reached {each['reached']:g}{spread}")
    if each["regressed"]:
        parts.append("REGRESSED")
    elif parts and not each["is_time"]:
        parts.append("no regression")
    return "; ".join(parts)


def regressions(rows):
    return [each for each in rows if each["regressed"]]


def exit_status(rows):
    return 1 if regressions(rows) else 0


def print_rows(rows):
    """Prints each row as soon as it is measured. Returns them as a list."""
    printed = []
    for each in rows:
        line = f"{each['name']:64}{each['value']:10.4g} {each['unit']:9}"
        line += f"spread {each['spread']:4.0%}" if each["spread"] else " " * 11
        print(f"{line}  {verdict_text(each)}".rstrip(), flush=True)
        printed.append(each)
    return printed


def versions_of(*libraries):
    return {name: version(name) for name in libraries}


def finish(rows, path, gpu, versions=None):
    """Writes the rows to `path`, unless it is None. Returns the benchmark's exit status.

    `versions` are those of the libraries that were measured, by default that of PyTorch.
    """
    if path:
        machine = {"system": platform.platform(), "cores": os.cpu_count(), "gpu": gpu}
        machine |= versions or versions_of("torch")
        Path(path).write_text(json.dumps({"machine": machine, "rows": rows}, indent=1))
    return exit_status(rows)


def argument_parser(program, description):
    """Returns a parser with the option `--json`, whose value is for `finish`."""
    parser = argparse.ArgumentParser(
        prog=program, description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", metavar="FILE", help="also write the rows there")
    return parser


def at_least(minimum):
    """Returns the `type` of an option that takes an integer of `minimum` or more."""

    def integer(text):
        if int(text) < minimum:
            raise argparse.ArgumentTypeError(f"it is {text}, but must be at least {minimum}")
        return int(text)

    return integer
