"""Compares `parallelize` with one process on many models and operators."""

import argparse
import importlib.metadata
import json
import os
import re
import warnings
from pathlib import Path

import diffusers
import transformers
from result_rows import exit_status

from model_sweep import measure, report, sweep
from model_sweep.ranks import Failure, Ranks

PARTS = ("models", "operators")
KEPT_SECTION = "\n## Memory at real sizes\n"  # has the results of tests/bench/long-models
OPERATORS_DEADLINE_SECONDS = 4 * 3600


def model_rows(args):
    measure.TRANSPORT = args.transport  # before the ranks are forked
    outcomes = sweep.run(args.only, args.ranks, args.padded, args.deadline)
    whole = not (args.only or args.padded) and args.ranks > 1 and args.transport == "device"
    if docs := args.docs or (whole and report.TOP / "docs" / "reference/models.md"):
        _, heading, rest = (docs.read_text() if docs.exists() else "").partition(KEPT_SECTION)
        docs.write_text(report.page(outcomes, args.ranks, args.padded, machine()) + heading + rest)
    return report.model_rows(outcomes, args.ranks)


def operator_rows(args):
    from support.sharded import operator_samples

    with Ranks(args.ranks, OPERATORS_DEADLINE_SECONDS) as ranks:
        results = ranks.all(operator_samples.run, args.samples)
    for line in sorted({line for _, lines in results for line in lines}):
        print("wrong:", line)
    counts = max((counts for counts, _ in results), key=lambda counts: counts.get("wrong", 0))
    return [
        report.row(f"operator samples, {verdict}", [counts.get(verdict, 0)], "samples", **target)
        for verdict, target in (("right", {"least": 1}), ("refused", {}), ("wrong", {"most": 0}))
    ]


def machine():
    libraries = ("torch", "transformers", "diffusers")
    return {
        "cpu": re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[1],
        "cores": len(os.sched_getaffinity(0)),
        **{name: importlib.metadata.version(name) for name in libraries},
    }


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def arguments():
    """tests/bench/models describes them."""
    parser = argparse.ArgumentParser(prog="tests/bench/models", description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--part", choices=PARTS, nargs="+", action="extend")
    parser.add_argument("--only", type=re.compile)
    parser.add_argument("--ranks", type=positive, default=2)
    parser.add_argument("--padded", action="store_true")
    parser.add_argument("--transport", choices=("device", "daemon"), default=measure.TRANSPORT)
    parser.add_argument("--docs", type=Path)
    parser.add_argument("--deadline", type=positive, default=120)
    parser.add_argument("--samples", type=positive)
    return parser.parse_args()


def main():
    args = arguments()
    for library in (transformers, diffusers):
        library.logging.set_verbosity_error()
    warnings.simplefilter("ignore")
    parts = {
        "models": lambda: model_rows(args),
        "operators": lambda: operator_rows(args),
    }
    rows = []
    for part in args.part or (["models"] if args.only or args.padded else PARTS):
        try:
            rows.extend(parts[part]())
        except Failure as failure:
            print(f"error: part {part}: {failure.trace or failure.summary}")
            rows.append(report.row(f"{part}, exceptions", [1], "exceptions", most=0))
    for row in rows:
        print(report.line(row))
    if args.json:
        args.json.write_text(json.dumps({"machine": machine(), "rows": rows}, indent=1) + "\n")
    return exit_status(rows)
