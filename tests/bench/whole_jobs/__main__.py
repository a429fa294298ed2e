"""Runs whole training jobs at real widths on mock GPUs, with and without SEQSYNC_SPLIT."""

import functools
import os
import re
import sys
import tempfile

import conftest
import pytest
from result_rows import argument_parser, at_least, exact_row, finish, print_rows

from whole_jobs import auto, jobs, report
from whole_jobs.catalogue import RECIPES
from whole_jobs.scaling import Scaling

GPUS = 1, 2, 4, 8
DEADLINE_SECONDS = 1800  # of one job


def parse_options():
    parser = argument_parser("whole-jobs", __doc__)
    parser.add_argument("--only", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--gpus", nargs="+", type=int, choices=GPUS)
    parser.add_argument("--logs", metavar="FOLDER", help="keep the jobs' output there")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--check", action="store_true", help="also run at the extrapolated sizes")
    form.add_argument("--once", action="store_true", help="run one size, and extrapolate nothing")
    form.add_argument("--auto", action="store_true", help="run drawn lengths in tight memory")
    parser.add_argument("--steps", type=at_least(3), default=60, help="for --auto")
    parser.add_argument("--seed", type=int, default=0, help="for --auto")
    parser.add_argument("--length", type=at_least(1))
    parser.add_argument("--layers", type=at_least(1))
    parser.add_argument("--memory", type=at_least(1), metavar="MIB", help="of a GPU, for --once")
    parser.add_argument("--why", action="store_true", help="list the lines that hold each peak")
    options = parser.parse_args()
    options.form = once if options.once else auto.rows if options.auto else table
    if options.form is table and (options.length or options.layers):
        parser.error("--length and --layers need --once or --auto")
    if (options.why or options.memory) and not options.once:
        parser.error("--why and --memory need --once")
    options.gpus = options.gpus or (GPUS if options.form is table else [2])
    if options.auto and 1 in options.gpus:
        parser.error("--auto needs at least 2 GPUs")
    return options


def once(name, options, logs):
    recipe = RECIPES[name]
    size = options.length or recipe.length, options.layers or recipe.depths[-1]

    def printed_run(gpus, is_split):
        job = jobs.Job(name, gpus, is_split, *size, memory_mib=options.memory or jobs.MEMORY_MIB)
        result = jobs.run(job, logs, options.why)
        report.print_run(job, result)
        return result

    for gpus in options.gpus:
        try:
            plain = printed_run(gpus, False)
        except pytest.fail.Exception as failure:
            if gpus == 1 or "OutOfMemoryError" not in str(failure):
                raise
            *_, line = re.findall(r"recipes/.*\n +(.*)", str(failure))
            print(f"{name}, plain on {gpus}: out of memory at `{line}`")
            printed_run(gpus, True)
            continue
        if gpus > 1:
            split = printed_run(gpus, True)
            yield from print_rows(report.rows_of_runs(f"{name} on {gpus}", plain, split))


def table(name, options, logs):
    run = functools.partial(jobs.run, logs=logs)
    scaling = Scaling(name, run)
    yield from report.print_table(scaling, options.gpus)
    for gpus in sorted({*options.gpus} - {1}):
        yield from print_rows(report.judged_rows(scaling, gpus))
        if options.check:
            yield from print_rows(report.check_rows(scaling, gpus, run))


def main():
    options = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    conftest.DEADLINE_SECONDS = DEADLINE_SECONDS
    if options.form is table:
        print(report.METHOD)
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        logs = options.logs or folder
        os.makedirs(logs, exist_ok=True)
        for name in options.only:
            try:
                rows += options.form(name, options, logs)
            except pytest.fail.Exception as failure:
                print(failure, file=sys.stderr)
                rows += print_rows([exact_row(f"{name}: failed jobs", 1, "jobs", target=0)])
    print(f"\nThis took {sum(os.times()[:4]) / 60:.1f} CPU minutes.")
    return finish(rows, options.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
