"""Runs whole training jobs at real widths on mock GPUs, with and without SEQSYNC_SPLIT."""

import functools
import os
import sys
import tempfile

import conftest
import pytest
from result_rows import argument_parser, at_least, exact_row, finish, print_rows

from whole_jobs import jobs, report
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
    parser.add_argument("--length", type=at_least(1))
    parser.add_argument("--layers", type=at_least(1))
    parser.add_argument("--why", action="store_true", help="list the lines that hold each peak")
    options = parser.parse_args()
    if not options.once and (options.length or options.layers or options.why):
        parser.error("--length, --layers and --why need --once")
    options.gpus = options.gpus or ([2] if options.once else GPUS)
    return options


def once(name, options, run):
    recipe = RECIPES[name]
    size = options.length or recipe.length, options.layers or recipe.depths[-1]

    def printed_run(gpus, is_split):
        job = jobs.Job(name, gpus, is_split, *size)
        result = run(job)
        report.print_run(job, result)
        return result

    for gpus in options.gpus:
        plain = printed_run(gpus, False)
        if gpus > 1:
            split = printed_run(gpus, True)
            yield from print_rows(report.rows_of_runs(f"{name} on {gpus}", plain, split))


def table(name, options, run):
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
    if not options.once:
        print(report.METHOD)
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        logs = options.logs or folder
        os.makedirs(logs, exist_ok=True)
        run = functools.partial(jobs.run, logs=logs, finds_holders=options.why)
        for name in options.only:
            try:
                rows += (once if options.once else table)(name, options, run)
            except pytest.fail.Exception as failure:
                print(failure, file=sys.stderr)
                rows += print_rows([exact_row(f"{name}: failed jobs", 1, "jobs", target=0)])
    print(f"\nThis took {sum(os.times()[:4]) / 60:.1f} CPU minutes.")
    return finish(rows, options.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
