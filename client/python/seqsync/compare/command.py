"""Runs a training command without and with SEQSYNC_SPLIT for a few steps, and compares the runs.

The exit status is 0 if they are the same, 1 if they differ, and 2 if that is undecided.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path
from typing import NamedTuple, NoReturn

from seqsync.compare import files, measures, report, verdict
from seqsync.compare.runs import CommandRun, Ending, Runner
from seqsync.compare.verdict import RunVerdict, VerdictKind

_USAGE_STATUS = 64  # argparse's own, 2, means "undecided" here
_SHOWN_LINES = 15  # of the output of a run that has failed, and of the list of folders


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.print_usage(sys.stderr)
        self.exit(_USAGE_STATUS, f"{self.prog}: error: {message}\n")


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = _Parser(
        prog="seqsync-compare",
        usage="%(prog)s --split N [OPTION ...] -- COMMAND ...",
        description=__doc__,
        epilog="example: seqsync-compare --split 4 -- torchrun --nproc-per-node 4 train.py",
    )
    add = parser.add_argument
    add("--split", type=int, required=True, metavar="N", help="the value of SEQSYNC_SPLIT")
    add("--steps", type=int, default=4, metavar="K", help="optimizer steps of a run (default: 4)")
    add("--report", type=Path, metavar="FILE", help="also write the result there, as JSON")
    add(
        "--timeout",
        type=int,
        default=3600,
        metavar="SECONDS",
        help="end a run that makes no step for so long (default: 3600)",
    )
    add(
        "--overwrite",
        type=lambda text: Path(text).expanduser().resolve(),
        action="append",
        default=[],
        metavar="PATH",
        help="let the command overwrite or remove this file, or all in this folder; repeatable",
    )
    add("command", nargs=argparse.REMAINDER, metavar="COMMAND", help="with its launcher")
    options = parser.parse_args(arguments)
    if options.command[:1] == ["--"]:
        del options.command[0]
    for name, least in ("split", 2), ("steps", 1), ("timeout", 1):
        if (value := getattr(options, name)) < least:
            parser.error(f"--{name} is {value}, but must be at least {least}")
    if problem := _problem_of_command(options.command) or _problem_of_report(options.report):
        parser.error(problem)
    return options


def _problem_of_command(command: list[str]) -> str | None:
    if not command:
        return "give the training command after --"
    program = command[0]
    if shutil.which(program):
        return None
    if re.match(r"\w+=", program):
        return f"set {program.partition('=')[0]} before seqsync-compare, not after --"
    return f"{program!r} is no program that can be run; begin with the launcher, such as torchrun"


def _problem_of_report(path: Path | None) -> str | None:
    """The runs take minutes, so this is checked before them."""
    if path is None:
        return None
    is_writable = os.access(path if path.exists() else path.parent, os.W_OK)
    return None if is_writable and not path.is_dir() else f"--report: cannot write to {path}"


def _say(text: str) -> None:
    print(f"seqsync-compare: {text}", file=sys.stderr, flush=True)


def _run(runner: Runner, name: str, split: int | None, has_dropout: bool) -> CommandRun:
    if not has_dropout:
        name += " without dropout"
    run = runner.run(name, split, has_dropout)
    if run.written and runner.sees_all_writes:
        _say(f"{name}: has written {files.listed(run.written)}")
    elif run.written:
        _say(f"{name}: it or another process has written {files.listed(run.written)}")
    if run.read:
        _say(f"{name}: has read {files.listed(run.read)}, which an earlier run had written")
    if not run.is_complete:
        _say(f"{name}: {run.ending.value}")
    if run.ending in (Ending.FAILED, Ending.TIMED_OUT):
        print(_cause(run.output), file=sys.stderr, flush=True)
    return run


def _list_by_folder(left: list[Path]) -> None:
    counts = Counter(path.parent for path in left)
    for folder, count in list(counts.items())[:_SHOWN_LINES]:
        _say(f"the runs have left {count} new or changed file(s) in {folder}")
    if len(counts) > _SHOWN_LINES:
        _say(f"they have also left files in {len(counts) - _SHOWN_LINES} more folders")


def _cause(output: str) -> str:
    """Returns the lines up to the first exception, since a launcher ends with its own summary."""
    start = output.find("Traceback (most recent call last)")
    exception = re.compile(r"^(\[rank\d+\]: )?[\w.]+(Error|Exception)(: \S.*)?$", re.M)
    if start >= 0 and (found := exception.search(output, start)):
        output = output[: found.end()]
    return "\n".join(f"  | {line}" for line in output.splitlines()[-_SHOWN_LINES:])


class _Outcome(NamedTuple):
    verdict: RunVerdict
    runs: list[CommandRun]  # the first plain run, and any split run and second plain run
    judged: list[CommandRun]  # the runs in those three roles on which the verdict rests


def _compare(runner: Runner, split: int, has_dropout: bool = True) -> _Outcome:
    plain = _run(runner, "plain run", None, has_dropout)
    if obstacle := verdict.obstacle_of_plain_run(plain) or _obstacle_of_ranks(plain, split):
        return _Outcome(obstacle, [plain], [plain])
    runs = [plain, _run(runner, "split run", split, has_dropout)]
    outcome = _Outcome(verdict.judge(*runs), runs, runs)
    if outcome.verdict.needs_second_run:
        outcome = _with_second_run(runner, *runs)
    if outcome.verdict.has_other_masks and has_dropout:
        _say("dropout draws other masks in the split run, so both runs are repeated without it")
        repeated = _compare(runner, split, has_dropout=False)
        if all(run.ending is not Ending.FAILED for run in repeated.judged):
            return repeated._replace(runs=outcome.runs)
    return outcome


def _obstacle_of_ranks(plain: CommandRun, split: int) -> RunVerdict | None:
    ranks = measures.world_size(plain)
    if ranks % split == 0:
        return None
    reason = f"--split is {split}, but must divide the number of the command's ranks, {ranks}"
    if ranks == 1:
        reason += ". Use a launcher"
        if any("accelerate" in x.versions and not x.gpu for x in plain.ranks.values()):
            reason += ", and on CPUs set ACCELERATE_USE_CPU=true"
    return RunVerdict(VerdictKind.UNDECIDED, reason)


def _with_second_run(runner: Runner, plain: CommandRun, split: CommandRun) -> _Outcome:
    _say("the runs differ, so a second plain run shows how much the command differs by itself")
    second = _run(runner, "second plain run", None, plain.has_dropout)
    runs = [plain, split, second]
    outcome = _Outcome(verdict.judge(*runs), runs, runs)
    if outcome.verdict.kind is VerdictKind.DIFFERENT or not second.is_complete or not second.steps:
        return outcome
    # The first run may have filled a cache, and drawn random numbers for that.
    judged = [second, split]
    later = verdict.judge(*judged)
    is_undecided = outcome.verdict.kind is VerdictKind.UNDECIDED
    if is_undecided and later.needs_second_run and second.read and verdict.begin_alike(*judged):
        _say("the first run may have filled a cache, so a third plain run takes its place")
        judged.append(_run(runner, "third plain run", None, plain.has_dropout))
        later = verdict.judge(*judged)
    elif later.kind is not VerdictKind.SAME and not (is_undecided and later.has_other_masks):
        return outcome
    return _Outcome(later._replace(files=later.files or tuple(second.read)), runs, judged)


def _exit_on(number: int, _frame: object) -> NoReturn:
    """The exception passes through the code that ends the run's processes."""
    sys.exit(128 + number)


def main() -> int:
    """Python would end with the status 1 for an exception, which here means "different"."""
    try:
        return _main(_parse(sys.argv[1:]))
    except OSError as error:  # such as a script without its first line
        _say(f"error: {error}")
    except Exception:
        traceback.print_exc()
    return VerdictKind.UNDECIDED


def _main(options: argparse.Namespace) -> int:
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            signal.signal(number, _exit_on)
    _say(f"runs the command at least twice, and ends each run after {options.steps} steps")
    folder = Path(tempfile.mkdtemp(prefix="seqsync-compare-"))
    runner = Runner(
        options.command, options.steps, options.timeout, folder, _say, options.overwrite
    )
    keeps_output = False
    try:
        result, runs, judged = _compare(runner, options.split)
        keeps_output = result.kind is not VerdictKind.SAME or runner.holds_files
    finally:
        if not keeps_output and not runner.holds_files:
            shutil.rmtree(folder, ignore_errors=True)
    _list_by_folder(runner.left_files())
    if keeps_output:
        _say(f"the output of each run is in {folder}/*/output.txt")
    print(f"\n{report.text(result, runs, judged)}")
    if options.report:
        contents = report.as_json(result, runs, options.split, judged)
        options.report.write_text(json.dumps(contents, indent=1) + "\n")
    return result.kind
