"""Runs training steps at real sizes on mock GPUs without values, and estimates their time."""

import dataclasses
import sys

import conftest
from result_rows import argument_parser, at_least, finish, print_rows

from dry_run import (
    accumulation,
    costs,
    million,
    published,
    ranks,
    report,
    single,
    turn_cost,
    turns,
    workloads,
)


def _cost_rows(name, layers):
    case = turn_cost.CASES[name]
    if layers:  # The targets hold for the real depth.
        model = dataclasses.replace(case.model, layers=layers)
        case = case._replace(model=model, over_ulysses={}, calls=None)
    return turn_cost.run(name, case)


def main():
    parser = argument_parser("dry-run", __doc__)
    others = {
        **dict.fromkeys(turn_cost.CASES, lambda name: _cost_rows(name, args.layers)),
        **dict.fromkeys(workloads.jobs(), turns.run),
        "single": lambda name: single.run(name, args.layers),
        "accumulation": accumulation.run,
        **dict.fromkeys(published.MEASUREMENTS, published.run),
        **dict.fromkeys(("trl-0.6b", "trl-8b", "million"), million.run),
    }
    names = [*report.JOBS, *others]
    sets = {"cost": turn_cost.CASES, "turns": [x for x in workloads.jobs() if x != "turns-16"]}
    parser.add_argument("--only", nargs="+", choices=[*names, *sets], default=names)
    parser.add_argument("--all-layers", action="store_true", help="do not repeat a layer's trace")
    parser.add_argument(
        "--layers", type=at_least(1), help="of the cost jobs and single, for a quick look"
    )
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    conftest.DEADLINE_SECONDS = ranks.DEADLINE_SECONDS
    print(costs.ASSUMPTIONS)
    rows = []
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
