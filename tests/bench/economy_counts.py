"""Counts the turns and forward passes that SEQSYNC_SPLIT=auto spends on batches that fit.

tests/python/support/split/economy.py has the method, and families.py beside it the models.
"""

import json
import sys
from pathlib import Path

import conftest
from result_rows import argument_parser, exact_row, finish, print_rows
from suite.gpu_ranks import run_on_gpus
from support.split import families  # noqa: F401
from support.split.economy import FAMILIES, SETTINGS, VARIANTS, Case

DEADLINE_SECONDS = 900  # of one job


def parse_options():
    parser = argument_parser("economy", __doc__)
    parser.add_argument("--only", nargs="+", choices=FAMILIES)
    parser.add_argument("--variants", nargs="+", choices=["", *VARIANTS], default=[""])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=SETTINGS)
    parser.add_argument("--needs", type=Path, metavar="FILE", help="keep the plain runs there")
    return parser.parse_args()


def needs_of(case, file):
    known = json.loads(file.read_text()) if file and file.exists() else {}
    key = " ".join(map(str, case))
    if key not in known:
        known[key] = case.needs(run_on_gpus)
        if file:
            file.write_text(json.dumps(known))
    return known[key]


def main():
    options = parse_options()
    conftest.DEADLINE_SECONDS = DEADLINE_SECONDS
    total = {x: [0, 0, 0, 0] for x in options.settings}
    for seed in options.seeds:
      for variant in options.variants:
        for name in options.only or FAMILIES:
            case = Case(name, variant, seed)
            needs = needs_of(case, options.needs)
            for setting in options.settings:
                x = case.count(run_on_gpus, setting, *needs)
                print(f"{name:12}{variant:12}{seed} {setting} {x.needless:2}/{x.fitting:2} extra {x.extra:2} bal {x.for_balance:2} oom {x.out_of_memory} {x.passes}", flush=True)
                total[setting] = [a + b for a, b in zip(total[setting], (x.needless, x.fitting, x.extra, x.out_of_memory))]
    print(total)


if __name__ == "__main__":
    sys.exit(main())
