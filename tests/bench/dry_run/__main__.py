"""Runs training steps at real sizes on simulated GPUs without values, and estimates their time."""

import dataclasses
import sys

import simulated_gpu as gpu
from result_rows import argument_parser, finish, print_rows

from dry_run import costs, report


def main():
    parser = argument_parser("dry-run", __doc__)
    parser.add_argument("--only", nargs="+", choices=report.JOBS, default=report.JOBS)
    parser.add_argument("--all-layers", action="store_true", help="do not extrapolate")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    gpu.install()  # once for all ranks, which are forked
    print(costs.ASSUMPTIONS)
    if not args.all_layers:
        print(
            "  layers      extrapolated from models of 1 and 2 layers, and for buckets of 3 and 4"
        )
    rows = []
    for name in args.only:
        title, job = report.JOBS[name]
        if args.all_layers:
            job = dataclasses.replace(job, depths=(*job.depths[:-1], job.model.layers))
        rows += report.run(name, title, job)
    print()
    print_rows(each for each in rows if each["target"] is not None)
    return finish(rows, args.json, gpu="simulated")


if __name__ == "__main__":
    sys.exit(main())
