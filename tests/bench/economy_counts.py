"""Counts the turns and forward passes that SEQSYNC_SPLIT=auto spends on batches that fit.

tests/python/support/split/economy.py has the method, and the files of the families lie beside it.
"""

import json
import sys
from pathlib import Path

import conftest
from result_rows import Target, argument_parser, exact_row, finish, print_rows
from suite.gpu_ranks import run_on_gpus
from support.split import families, further_families
from support.split.economy import FAMILIES, SETTINGS, STEPS, WARM_UP, Case

DEADLINE_SECONDS = 900  # of one job
COUNTED_STEPS = 390  # All totals are scaled to so many, which 13 families have with one seed.
# For each setting: the needless turns, those of the worst job, and the extra passes
GOALS = {"roomy": (15, 3, 8), "tight": (3, None, 20)}
REACHED = {
    ("families", "roomy"): (12.3, 5, 2.3),
    ("families", "tight"): (1, None, 18.3),
    ("further", "roomy"): (18.4, 7, 0),
    ("further", "tight"): (9.8, None, 20.6),
    ("variants", "roomy"): (8.7, 5, 0.9),
    ("variants", "tight"): (0.9, None, 11.3),
}
# Each variant runs with some families that support it.
OF_VARIANTS = {
    "FSDP2": ("documents", "t5", "wan"),
    "checkpoints": ("padded", "whisper", "wan"),
    "LoRA": ("documents", "qwen2_vl", "ltx"),
    "unequal": ("padded", "whisper", "unet"),
    "validation": ("documents", "whisper", "flux"),
}


def parse_options():
    parser = argument_parser("economy", __doc__)
    parser.add_argument("--parts", nargs="+", choices=["families", "further", "variants"])
    parser.add_argument("--only", nargs="+", choices=FAMILIES, help="print just these jobs")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--needs", type=Path, metavar="FILE", help="keep the plain runs there")
    return parser.parse_args()


def cases_of(part, seeds):
    if part == "variants":  # with one seed, to save time
        return [Case(x, variant, seeds[0]) for variant, names in OF_VARIANTS.items() for x in names]
    module = families if part == "families" else further_families
    names = [name for name, build in FAMILIES.items() if build.__module__ == module.__name__]
    return [Case(name, "", seed) for seed in seeds for name in names]


def needs_of(case, file):
    known = json.loads(file.read_text()) if file and file.exists() else {}
    key = " ".join(map(str, case))
    if key not in known:
        known[key] = case.needs(run_on_gpus)
        if file:
            file.write_text(json.dumps(known))
    return known[key]


def counts_of(case, file):
    """Runs a case in each setting, and prints a line with the forward passes of each step."""
    needs = needs_of(case, file)
    counts = {}
    for setting in SETTINGS:
        x = counts[setting] = case.count(run_on_gpus, setting, *needs)
        print(
            f"{case.family:15}{case.variant:12}{case.seed} {setting}:",
            f"{x.needless:2} needless turns in {x.fitting:2} steps, {x.for_balance:2} for balance,",
            f"{x.extra:2} extra passes; {x.passes or 'out of memory'}",
            flush=True,
        )
    return counts


def rows_of(part, jobs):
    scale = COUNTED_STEPS / (len(jobs) * (STEPS - WARM_UP))
    for setting in SETTINGS:
        counts = [job[setting] for job in jobs]
        figures = {
            f"needless turns in {COUNTED_STEPS} steps": scale * sum(x.needless for x in counts),
            "most needless turns in a job": max(x.needless for x in counts),
            f"extra passes in {COUNTED_STEPS} steps": scale * sum(x.extra for x in counts),
        }
        reached = REACHED.get((part, setting), [None] * len(figures))
        for (name, value), *target in zip(figures.items(), GOALS[setting], reached, strict=True):
            yield exact_row(f"{part}, {setting}: {name}", value, "", Target(*target, spread=0.2))
    failed = sum(x.out_of_memory for job in jobs for x in job.values())
    yield exact_row(f"{part}: jobs out of memory", failed, "jobs", 0)


def main():
    options = parse_options()
    conftest.DEADLINE_SECONDS = DEADLINE_SECONDS
    rows = []
    for part in options.parts or ["families", "further", "variants"]:
        cases = [x for x in cases_of(part, options.seeds) if x.family in (options.only or FAMILIES)]
        jobs = [counts_of(case, options.needs) for case in cases]
        if not options.only:
            rows += print_rows(rows_of(part, jobs))
    return finish(rows, options.json, gpu="mock")


if __name__ == "__main__":
    sys.exit(main())
