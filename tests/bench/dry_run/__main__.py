"""Runs training steps at real sizes on mock GPUs without values, and estimates their time."""

import dataclasses
import sys

import conftest
from result_rows import argument_parser, finish, print_rows

from dry_run import accumulation, costs, million, published, ranks, report, turns, workloads


def main():
    parser = argument_parser("dry-run", __doc__)
    others = {
        **dict.fromkeys(workloads.jobs(), turns.run),
        "accumulation": accumulation.run,
        **dict.fromkeys(published.MEASUREMENTS, published.run),
        **dict.fromkeys(("trl-0.6b", "trl-8b", "million"), million.run),
    }
    names = [*report.JOBS, *others]
    parser.add_argument("--only", nargs="+", choices=[*names, "turns"], default=names)
    parser.add_argument("--all-layers", action="store_true", help="do not repeat a layer's trace")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    conftest.DEADLINE_SECONDS = ranks.DEADLINE_SECONDS
    print(costs.ASSUMPTIONS)
    rows = []
    sets = {"turns": [name for name in workloads.jobs() if name != "turns-16"]}
    for name in (name for given in args.only for name in sets.get(given, [given])):
        if name in others:
            rows += print_rows(others[name](name))
            continue
        title, job = report.JOBS[name]
        if args.all_layers:
            job = dataclasses.replace(job, depth=job.model.layers)
        of_job = report.run(name, title, job, ranks.run)
        print_rows(each for each in of_job if each["name"].startswith(f"{name}:"))
        rows += of_job
    return finish(rows, args.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
