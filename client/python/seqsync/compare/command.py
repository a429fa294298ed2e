"""Runs a training command without and with SEQSYNC_SPLIT for a few steps, and compares the runs.

With --split single, a script that only generates runs to its end, and its calls are compared.
The exit status is 0 if they are the same, 1 if they differ, and 2 if that is undecided.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from seqsync import _option_variables
from seqsync.compare import _processes, measures, report, verdict
from seqsync.compare._codec import CodecEffect
from seqsync.compare._guard import limits
from seqsync.compare._progress import ProgressLines
from seqsync.compare.records import Variant
from seqsync.compare.runs import FILE_LIST, CommandRun, Ending, Runner
from seqsync.compare.verdict import RunVerdict, VerdictKind
from seqsync.integrations.split import single

_USAGE_STATUS = 64  # argparse's own, 2, means "undecided" here
_SHOWN_LINES = 12  # of the output of a run that has failed
_FULL_RESULT = "result.txt"  # in the folder of the runs


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(_USAGE_STATUS, f"{self.prog}: error: {message}\n")


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = _Parser(
        prog="seqsync-compare",
        usage="%(prog)s --split N|auto[:N]|single[:N] [OPTION ...] -- COMMAND ...",
        description=__doc__,
        epilog="example: seqsync-compare --split 4 -- torchrun --nproc-per-node 4 train.py",
    )
    add = parser.add_argument
    add(
        "--split",
        type=str.strip,
        default=os.environ.get("SEQSYNC_SPLIT", ""),
        metavar="VALUE",
        help="N, auto or auto:N for a data-parallel command, and single or single:N for a script "
        "for one GPU (default: SEQSYNC_SPLIT); auto and single are checked with forced turns",
    )
    add("--steps", type=int, default=4, metavar="K", help="optimizer steps of a run (default: 4)")
    add("--report", type=Path, metavar="FILE", help="also write the result there, as JSON")
    add(
        "--timeout",
        type=int,
        default=3600,
        metavar="SECONDS",
        help="end a run that makes no step or call for so long (default: 3600)",
    )
    add(
        "--overwrite",
        type=lambda text: Path(text).expanduser().resolve(),
        action="append",
        default=[],
        metavar="PATH",
        help="let the command overwrite or remove this file, or all in this folder; repeatable; "
        "/ turns the protection of files off",
    )
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="with any launcher")
    options = parser.parse_args(arguments)
    if options.command[:1] == ["--"]:
        del options.command[0]
    if problem := _problem_of_split(options.split):
        parser.error(problem)
    for name in "steps", "timeout":
        if (value := getattr(options, name)) < 1:
            parser.error(f"--{name} is {value}, but must be at least 1")
    if problem := _problem_of_command(options.command) or _problem_of_report(options.report):
        parser.error(problem)
    if Path("/") not in options.overwrite and (reason := limits.why_unguarded(options.command)):
        parser.error(f"your files cannot be protected, since {reason}: --overwrite /")
    return options


def _problem_of_split(split: str) -> str | None:
    if not split:
        return "give --split, or set SEQSYNC_SPLIT"
    if not re.fullmatch(r"[0-9]+|(auto|single)(:[1-9][0-9]*)?", split):
        values = "a number of ranks, auto, auto:N, single or single:N"
        return f"--split is {split!r}, but must be {values}"
    if not split.isalpha() and int(split.rpartition(":")[2]) < 2:
        return f"--split is {split}, but must be at least 2"
    return None


def _problem_of_command(command: list[str]) -> str | None:
    if not command:
        return "give the training command after --"
    program = command[0]
    if shutil.which(program):
        return None
    if re.match(r"\w+=", program):
        return f"set {program.partition('=')[0]} before seqsync-compare, not after --"
    return f"{program!r} is no program that can be run; begin with python or the launcher"


def _problem_of_report(path: Path | None) -> str | None:
    """The runs take minutes, so this is checked before them."""
    if path is None:
        return None
    is_writable = os.access(path if path.exists() else path.parent, os.W_OK)
    return None if is_writable and not path.is_dir() else f"--report: cannot write to {path}"


def _run(
    runner: Runner, name: str, split: str | None, variant: Variant, **options: Any
) -> CommandRun:
    run = runner.run(variant.name_of(name), split, variant, **options)
    if run.ending in (Ending.FAILED, Ending.TIMED_OUT):
        lines = run.output_to_error.splitlines()[-_SHOWN_LINES:]
        print("\n".join(f"  | {line}" for line in lines), file=sys.stderr, flush=True)
    return run


class _Outcome(NamedTuple):
    verdict: RunVerdict
    runs: list[CommandRun]  # the first plain run, and any split run and second plain run
    judged: list[CommandRun]  # the runs in those roles that were judged, and any perturbed run


def _compare(runner: Runner, split: str, variant: Variant) -> _Outcome:
    plain = _run(runner, "plain run", None, variant)
    if obstacle := verdict.obstacle_of_plain_run(plain) or _obstacle_of_ranks(plain, split):
        return _Outcome(obstacle, [plain], [plain])
    runs = [plain, _run(runner, "split run", split, variant)]
    outcome = _Outcome(verdict.judge(*runs), runs, runs)
    if variant.precision and outcome.verdict.needs_perturbed_run:
        # The perturbed run has the command's own variation too, which spares a second plain run.
        outcome = outcome._replace(judged=[*runs, plain])
    elif outcome.verdict.needs_second_run:
        outcome = _with_second_run(runner, *runs)
    if outcome.verdict.needs_perturbed_run:
        outcome = _with_perturbed_run(runner, outcome)
    if outcome.verdict.has_other_masks and variant.has_dropout:
        runner.say("the split run has other dropout masks, so both are repeated without dropout")
        repeated = _compare(runner, split, variant._replace(has_dropout=False))
        if all(run.ending is not Ending.FAILED for run in repeated.judged):
            return repeated._replace(runs=outcome.runs)
    if outcome.verdict.needs_more_bits and (precision := verdict.higher_precision(outcome.judged)):
        runner.say(f"rounding may hide a fault, so both runs are repeated in {precision}")
        repeated = _compare(runner, split, variant._replace(precision=precision))
        result = verdict.in_higher_precision(
            outcome.verdict, outcome.judged, repeated.verdict, repeated.judged
        )
        is_decided = result.kind is not VerdictKind.UNDECIDED
        return _Outcome(result, outcome.runs, repeated.judged if is_decided else outcome.judged)
    return outcome


def _obstacle_of_ranks(plain: CommandRun, split: str) -> RunVerdict | None:
    if plain.single:
        return None
    ranks = measures.world_size(plain)
    if split.isdecimal():
        sizes = [int(split)]
        demand = "must divide"
    else:
        sizes = list(range(2, min(int(split.partition(":")[2] or ranks), ranks) + 1))
        demand = "allows no group of 2 or more that divides"
    if not ranks or any(ranks % size == 0 for size in sizes):  # A run without a step shows none.
        return None
    reason = f"--split is {split}, but {demand} the number of the command's ranks, {ranks}"
    if ranks == 1:
        reason += f". {verdict.ONE_PROCESS_ADVICE}"
        if any("accelerate" in x.versions and not x.gpu for x in plain.ranks.values()):
            reason += ", and on CPUs set ACCELERATE_USE_CPU=true"
    return RunVerdict(VerdictKind.UNDECIDED, reason)


def _with_second_run(runner: Runner, plain: CommandRun, split: CommandRun) -> _Outcome:
    runner.say("the runs differ, so a second plain run shows the command's own variation")
    second = _run(runner, "second plain run", None, plain.variant)
    runs = [plain, split, second]
    outcome = _Outcome(verdict.judge(*runs), runs, runs)
    if outcome.verdict.kind is VerdictKind.DIFFERENT or not second.is_complete or not second.steps:
        return outcome
    # The first run may have filled a cache, and drawn random numbers for that.
    judged = [second, split]
    later = verdict.judge(*judged)
    is_undecided = outcome.verdict.kind is VerdictKind.UNDECIDED
    if is_undecided and later.needs_second_run and second.read and verdict.begin_alike(*judged):
        runner.say("the first run may have filled a cache, so a third plain run takes its place")
        judged.append(_run(runner, "third plain run", None, plain.variant))
        later = verdict.judge(*judged)
    elif later.kind is not VerdictKind.SAME and not (is_undecided and later.has_other_masks):
        return outcome
    return _Outcome(later._replace(files=later.files or tuple(second.read)), runs, judged)


def _with_perturbed_run(runner: Runner, outcome: _Outcome) -> _Outcome:
    runner.say("a plain run with errors of the size of rounding shows if the model amplifies them")
    perturbed = _run(runner, "perturbed run", None, outcome.judged[0].variant, is_perturbed=True)
    judged = [*outcome.judged, perturbed]
    result = verdict.judge(*judged)
    return _Outcome(
        result._replace(files=result.files or outcome.verdict.files), outcome.runs, judged
    )


def _effect_of_codec(runner: Runner, split: str, plain: CommandRun, codec: str) -> CodecEffect:
    runner.say(f"the split run had exact sums, so another run shows the effect of {codec}")
    encoded = _run(runner, f"run with {codec}", split, plain.variant, codec=codec)
    return CodecEffect.of(codec, plain, encoded)


def main() -> int:
    """Python would end with the status 1 for an exception, which here means "different"."""
    try:
        return _main(_parse(sys.argv[1:]))
    except OSError as error:  # such as a script without its first line
        ProgressLines().say(f"error: {error}")
    except Exception:
        traceback.print_exc()
    return VerdictKind.UNDECIDED


def _main(options: argparse.Namespace) -> int:
    with _processes.deferred_signals():
        folder = Path(tempfile.mkdtemp(prefix="seqsync-compare-"))
        progress = ProgressLines()
        progress.say(f"runs the command at least twice; its output goes to {folder}")
        progress.say("turns off trackers, and blocks uploads to the Hugging Face Hub and by fsspec")
        runner = Runner(
            options.command,
            options.steps,
            options.timeout,
            folder,
            progress.say,
            options.overwrite,
            status=progress.status,
            single=options.split if single.is_wanted(options.split) else "",
        )
        keeps_output = False
        try:
            result, runs, judged = _compare(runner, options.split, Variant())
            keeps_output = result.kind is not VerdictKind.SAME
            codec = None if runner.single else _option_variables.codec()  # It acts between nodes.
            if result.kind is VerdictKind.SAME and codec:
                effect = _effect_of_codec(runner, options.split, judged[0], codec)
                result = result._replace(codec=effect)
                keeps_output = bool(effect.why_unmeasured)
            text = report.text(result, runs, judged, rest=_FULL_RESULT)
            if (full := report.text(result, runs, judged)) != text:
                (folder / _FULL_RESULT).write_text(full + "\n")
        finally:
            runner.remove_outputs()
            runner.summarize_files()
            lists = [name for name in (FILE_LIST, _FULL_RESULT) if (folder / name).exists()]
            if keeps_output or lists or runner.holds_files:
                progress.say(f"see {', '.join([*lists, '*/output.txt'])} in {folder}")
            else:
                shutil.rmtree(folder, ignore_errors=True)
    print(f"\n{text}")
    if options.report:
        contents = report.as_json(result, runs, options.split, judged)
        options.report.write_text(json.dumps(contents, indent=1) + "\n")
    return result.kind
