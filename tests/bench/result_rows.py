"""The rows that benchmarks print and write as JSON, and the options that they share.

It imports no other library, because `trainers` runs without PyTorch.
"""

import argparse
import json
import os
import platform
import statistics
from importlib.metadata import version
from pathlib import Path


def exact_row(name, value, unit, target=None, is_minimum=False):
    """A figure without rounds, such as a count or an error. It may be 0."""
    if target is None:
        ok = None
    else:
        ok = value >= target if is_minimum else value <= target
    return {"name": name, "value": value, "unit": unit, "spread": 0, "target": target, "ok": ok}


def row(name, values, unit, target=None, value=None, is_minimum=False):
    """`values` are those of the rounds. The row has their median, unless a `value` is given.

    A value of 0 or less meets no target, since it shows that nothing was measured.
    """
    value = statistics.median(values) if value is None else value
    result = exact_row(name, value, unit, target, is_minimum)
    if value:
        result["spread"] = (max(values) - min(values)) / value
    if target is not None and value <= 0:
        result["ok"] = False
    return result


def ratio_row(name, values, references, target=None):
    ratios = [value / reference for value, reference in zip(values, references, strict=True)]
    return row(name, ratios, "ratio", target)


def print_rows(rows):
    """Prints each row as soon as it is measured. Returns them as a list."""
    printed = []
    for each in rows:
        line = f"{each['name']:64}{each['value']:10.4g} {each['unit']:9}"
        line += f"spread {each['spread']:4.0%}" if each["spread"] else " " * 11
        if each["target"] is not None:
            line += f"  target {each['target']}, {'met' if each['ok'] else 'MISSED'}"
        print(line.rstrip(), flush=True)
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
    return 1 if any(each["ok"] is False for each in rows) else 0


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
