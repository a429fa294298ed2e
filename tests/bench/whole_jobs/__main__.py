"""Runs whole training jobs at real widths on mock GPUs, with and without SEQSYNC_SPLIT."""

import os
import sys
import tempfile

import conftest
from result_rows import argument_parser, at_least

from whole_jobs import jobs
from whole_jobs.catalogue import RECIPES

GIB = 2**30


def show(job, options, logs):
    before = sum(os.times()[:4])
    result = jobs.run(job, logs=logs, finds_holders=options.why)
    spent = sum(os.times()[:4]) - before
    print(f"{job}: estimated step {result.seconds:.3g} s; the run took {spent:.0f} CPU s")
    for name, x in result.phases.items():
        sizes = (
            f"{x.peak / GIB:6.2f} GiB, {x.reserved / GIB:6.2f} reserved, {x.left / GIB:6.2f} left"
        )
        print(f"  {name:9}{sizes}, {x.collectives} collectives")
        for line, size in x.holders:
            print(f"    {size / GIB:6.2f} {line}")
    return result


def main():
    parser = argument_parser("whole-jobs", __doc__)
    parser.add_argument("--only", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--gpus", nargs="+", type=int, choices=(2, 4, 8), default=[2])
    parser.add_argument("--once", action="store_true")
    parser.add_argument("--length", type=at_least(1))
    parser.add_argument("--layers", type=at_least(1))
    parser.add_argument("--why", action="store_true")
    parser.add_argument("--logs")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    conftest.DEADLINE_SECONDS = 900
    with tempfile.TemporaryDirectory() as folder:
        logs = options.logs or folder
        os.makedirs(logs, exist_ok=True)
        for name in options.only:
            recipe = RECIPES[name]
            size = options.length or recipe.length, options.layers or recipe.depths[0]
            for gpus in options.gpus:
                plain = show(jobs.Job(name, gpus, False, *size), options, logs)
                split = show(jobs.Job(name, gpus, True, *size), options, logs)
                share = split.activations / plain.activations
                print(f"share of activations: {share:.3f}, reported {split.reported_share}")


if __name__ == "__main__":
    sys.exit(main())
