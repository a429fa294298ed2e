"""Compares a tool's own command, with one of seqsync's variables, with a run that has none.

With SEQSYNC_SPLIT, that is the same command on 2 ranks. With SEQSYNC_CP_SIZE, it is one process.
Each case trains in f32 and evaluates. The losses and weights are those that the tool logs and
saves. The rows from `explain` are the worst of any rank after any step, also of a reference model.
CPU time is that of both ranks from the start to the end of training.
"""

import fnmatch
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from result_rows import Target, argument_parser, exact_row, finish, print_rows
from runs import HERE, Runner, read_weights
from tools import MAX_TOKENS, RANKS, SPLIT, TOOLS

TOP = HERE.parents[2]
LIBRARIES = "torch", "transformers", "trl", "accelerate", "peft"
HIDDEN_BYTES = 64 * 4  # of a token, in the model of inputs.py
COSTS = "time", "per_sec", "speed", "memory"  # in the names of metrics


def install(name):
    """Returns the tool's interpreter. The tools need different versions of the same libraries."""
    if python := os.environ.get("SEQSYNC_BENCH_PYTHON"):
        return Path(python).absolute()
    venv = TOP / ".cache" / f"{name}-venv"
    command = [TOP / "deploy" / "make-venv", venv, *TOOLS[name].packages]
    subprocess.run(command, env=os.environ | TOOLS[name].variables, check=True)
    return venv / "bin" / "python"


def versions(tool, python):
    names = list(dict.fromkeys([*(x.split("==")[0] for x in tool.packages), *LIBRARIES]))
    code = "import sys, importlib.metadata as m; print(*map(m.version, sys.argv[1:]))"
    numbers = subprocess.check_output([python, "-c", code, *names], text=True).split()
    return ", ".join(f"{name} {number}" for name, number in zip(names, numbers, strict=True))


def largest(values):
    """Unlike `max`, it does not pass over NaN."""
    return max(math.inf if math.isnan(x) else x for x in values)


def distance(first, second):
    return largest(abs(x - y) for x, y in zip(first, second, strict=True))


def largest_change(run):
    """Returns how far training has moved a weight. LoRA's second matrices start at zero."""
    start = read_weights(run.folder.parent / "model" / "model.safetensors")
    weights = run.weights()
    start |= {name: [0] * len(x) for name, x in weights.items() if "lora_B" in name}
    return largest(distance(x, start[name]) for name, x in weights.items() if name in start)


def error_of_metrics(run, reference):
    """Compares all that the tool logs, such as accuracies and counts of tokens, but not costs."""
    errors = []
    for ours, theirs in zip(run.ranks[0]["logs"], reference.ranks[0]["logs"], strict=True):
        for name, x in theirs.items():
            if isinstance(x, int | float) and not any(word in name for word in COSTS):
                errors.append(abs(ours[name] - x) / max(1, abs(x)))
    return largest(errors)


def check(run, ranks, settings):
    """Exits unless the run did what the comparison assumes."""
    if [rank["processes"] for rank in run.ranks] != [ranks] * ranks:
        sys.exit(f"{run.folder.name}: it did not train on {ranks} ranks")
    if any(rank["is_zero_3"] != ("deepspeed" in settings) for rank in run.ranks):
        sys.exit(f"{run.folder.name}: it did not use the configured engine")
    if not run.logged("eval_loss"):
        sys.exit(f"{run.folder.name}: it did not evaluate")
    if largest_change(run) < 1e-4:
        sys.exit(f"{run.folder.name}: the weights changed too little to be compared")


def measure(case, run, reference):
    """Yields the name, value, unit and target of each figure. Some have no target."""
    losses = (x.logged("loss", "eval_loss") for x in (run, reference))
    # DPO's loss is rounded to about 5e-5 in f32, which is the spread.
    is_dpo = case.variable == SPLIT and case.settings.get("stage") == "dpo"
    target = Target(1e-5, reached=2.1e-4, spread=0.24) if is_dpo else 1e-5
    yield "error of a loss", distance(*losses), "absolute", target
    rates = (x.logged("learning_rate") for x in (run, reference))
    yield "error of a learning rate", distance(*rates), "absolute", 0
    ours, theirs = run.weights(), reference.weights()
    error = largest(distance(ours[name], theirs[name]) for name in ours | theirs)
    yield "error of a weight", error, "absolute", 1e-5 if is_dpo else 1e-6
    yield "change of a weight", largest_change(run), "absolute", None

    reports = [report for rank in run.ranks for report in rank["reports"]]
    yield "FLOPs not split", 1 - min(x["split_share"] for x in reports), "ratio", 0.01
    yield "activations of a rank", max(x["activation_share"] for x in reports), "ratio", 0.6
    gathered = max(x["gathered_bytes"] for x in reports) / 1024
    # In a turn, the owner gets the head's input for up to two samples, but no logits.
    head_input = 2 * MAX_TOKENS * HIDDEN_BYTES // 1024 if case.variable == SPLIT else 0
    yield "gathered in a call", gathered, "KiB", 16 + head_input

    if case.variable == SPLIT:
        yield "error of any metric", error_of_metrics(run, reference), "relative", 1e-4
        pairs = zip(run.ranks, reference.ranks, strict=True)
        yield "ranks with other batches", sum(x["batches"] != y["batches"] for x, y in pairs), "", 0
        for name, each in ("with", run), ("without", reference):
            yield f"CPU time, {name}", sum(x["cpu_seconds"] for x in each.ranks), "s", None
            yield f"peak memory, {name}", max(x["peak_mib"] for x in each.ranks), "MiB", None


def rows_of(runner, tool_name, case_name):
    case = runner.tool.cases[case_name]
    reference = runner.train(f"{case_name}-plain", case.reference_settings, case.reference_ranks)
    check(reference, case.reference_ranks, case.reference_settings)
    run = runner.train(case_name, case.settings, RANKS, case.variable)
    check(run, RANKS, case.settings)
    for name, value, unit, target in measure(case, run, reference):
        yield exact_row(f"{tool_name}, {case_name}: {name}", value, unit, target)


def parse_arguments():
    """Returns the options, and the names of the selected cases for each tool that has any."""
    parser = argument_parser("trainers", __doc__)
    parser.add_argument("--only", action="append", choices=TOOLS)
    parser.add_argument("--case", action="append", metavar="PATTERN")
    parser.add_argument("--list", action="store_true", help="print the cases, and run none")
    parser.add_argument("--keep", metavar="FOLDER", type=Path, help="leave the runs there")
    args = parser.parse_args()
    if args.keep and args.keep.exists():
        parser.error(f"--keep needs a new folder, but {args.keep} exists")

    def is_selected(case):
        return any(fnmatch.fnmatch(case, pattern) for pattern in args.case or ["*"])

    selected = {}
    for name in args.only or TOOLS:
        if cases := list(filter(is_selected, TOOLS[name].cases)):
            selected[name] = cases
    if not selected:
        parser.error("no case matches --case; --list prints them")
    if os.environ.get("SEQSYNC_BENCH_PYTHON") and len(selected) > 1 and not args.list:
        parser.error("SEQSYNC_BENCH_PYTHON can serve only one tool; name it with --only")
    return args, selected


def main():
    args, selected = parse_arguments()
    if args.list:
        for name, cases in selected.items():
            print(f"{name}:", *cases)
        return 0

    installed = {}
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        for name, cases in selected.items():
            runner = Runner(
                TOOLS[name], install(name), Path(args.keep or temporary, name).resolve()
            )
            installed[name] = versions(runner.tool, runner.python)
            print(installed[name], flush=True)
            runner.write_inputs()
            for case in cases:
                rows += print_rows(rows_of(runner, name, case))
    return finish(rows, args.json, gpu="none", versions=installed)


if __name__ == "__main__":
    sys.exit(main())
