"""Starts one run of the user's command, follows its steps, and ends all its processes."""

from __future__ import annotations

import contextlib
import enum
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from seqsync import _option_variables
from seqsync._launching import gpus
from seqsync.compare import _processes, files, records
from seqsync.compare._guard import limits, reads
from seqsync.compare._guard.copies import Copies
from seqsync.compare._guard.guard import Created, Guard, Refusal
from seqsync.compare._guard.saves import SaveWatch, written_mebibytes
from seqsync.compare.probe import GUARD_VARIABLE, SINGLE_VARIABLE, TRACKERS_VARIABLE, trackers
from seqsync.compare.records import ProbeRequest, RankRecord, TensorsOfUpdate, Update, Variant

FILE_LIST = "files.txt"  # in the folder of the runs
OUTPUTS = "outputs"  # likewise; of the plain run's calls
TRACEBACK = "Traceback (most recent call last)"

_POLL_SECONDS = 0.2
_NOTICE_SECONDS = 60  # between two lines of progress
# Once a rank has stopped, another may still be in its step, save a checkpoint, or wait for it.
_LATE_RANK_SECONDS = 300  # without a sign of life, if some rank lacks a part of the last step
_WAITING_RANK_SECONDS = 5  # likewise, if none does
_LOG_BYTES_READ = 1 << 20  # from the end of the command's output
_OUT_OF_MEMORY = re.compile(
    r"MemoryError|(CUDA|HIP)( error:)? out of memory|DefaultCPUAllocator: (can't|not enough)"
)
_EXCEPTION = re.compile(r"^(\[rank\d+\]: )?[\w.]+(Error|Exception)(: \S.*)?$", re.M)


class Ending(enum.Enum):
    STOPPED = "stopped"  # after the requested steps
    FINISHED = "finished"  # by itself, before them
    OUT_OF_MEMORY = "out of memory"
    FAILED = "failed"
    TIMED_OUT = "timed out"
    REFUSED = "stopped to protect a file"


@dataclass
class CommandRun:
    name: str  # such as "plain run"
    ending: Ending
    ranks: dict[int, RankRecord]
    output: str = ""  # the end of what the command has printed
    tensors: dict[Update, TensorsOfUpdate] = field(default_factory=dict)
    has_probe: bool = False  # a Python with seqsync has imported PyTorch
    variant: Variant = field(default_factory=Variant)
    written: list[Path] = field(default_factory=list)  # and left
    read: list[Path] = field(default_factory=list)  # of the files that earlier runs have written
    found: list[Path] = field(default_factory=list)  # those files, which were there at its start
    refusal: Refusal | None = None
    buffers: dict[Update, records.BuffersOfStep] = field(default_factory=dict)
    single: str = ""  # the value of --split if that is `single` or `single:N`, also in a plain run
    helpers: list[records.HelperRecord] = field(default_factory=list)

    @property
    def steps(self) -> int:
        """The steps of the rank that has made the most."""
        return _steps_of(self.ranks)

    @property
    def calls(self) -> dict[tuple[int, str], records.ModelCalls]:
        """By script and name. It is empty if the command trains."""
        return {(rank, x.name): x for rank, record in self.ranks.items() for x in record.calls}

    @property
    def position(self) -> str:
        """The first step or call that the run has not finished."""
        return f"call {_calls_of(self.ranks) + 1}" if self.calls else f"step {self.steps + 1}"

    @property
    def is_complete(self) -> bool:
        return self.ending in (Ending.STOPPED, Ending.FINISHED)

    @property
    def output_to_error(self) -> str:
        """The output up to the first exception, since a launcher ends with its own summary."""
        start = self.output.find(TRACEBACK)
        found = start >= 0 and _EXCEPTION.search(self.output, start)
        return self.output[: found.end()] if found else self.output


@dataclass
class Runner:
    command: Sequence[str]
    steps: int
    timeout: float  # seconds without a new step
    folder: Path
    say: Callable[[str], None]
    overwritable: Sequence[Path] = ()  # the root folder turns the guard off
    holds_files: bool = False  # `folder` has the only copy of some file of the user's
    status: Callable[[str], None] | None = field(default=None, kw_only=True)  # for passing lines
    single: str = field(default="", kw_only=True)  # see CommandRun
    _created: Created = field(default_factory=Created)
    _written: list[Path] = field(default_factory=list)
    _restored: list[Path] = field(default_factory=list)
    _changed: list[Path] = field(default_factory=list)  # and not restored
    _stored: Variant | None = None  # of the run whose calls are in OUTPUTS

    def run(
        self,
        name: str,
        split: str | None,
        variant: Variant,
        is_perturbed: bool = False,
        codec: str = "",
    ) -> CommandRun:
        """Runs the command with SEQSYNC_SPLIT set to `split`, or without seqsync's variables."""
        _processes.exit_if_signaled()
        folder = self.folder / name.replace(" ", "-")
        folder.mkdir()
        request = ProbeRequest(str(folder), self.steps, os.getpid(), variant, is_perturbed, codec)
        request = self._with_outputs(request) if self.single else request
        guard = Guard(folder, self._created, self.overwritable)
        kills_before = _kills_for_memory()
        started = time.time()
        self._show_status(f"{name}: starting")
        found = self.left_files()
        environment = _environment(request, split)
        environment[SINGLE_VARIABLE] = "" if split else self.single
        with reads.watching(found) as read:
            ending = self._run_to_end(name, folder, environment, guard)
        ranks = records.read_all(folder) or records.read_callers(folder)
        run = CommandRun(name, ending, ranks, _end_of(folder / "output.txt"))
        run.tensors = records.read_tensors(folder, ranks)
        run.buffers = records.read_buffers(folder, run.tensors.keys())
        run.has_probe = (folder / records.PROBE_MARK).exists()
        run.variant = variant
        run.single = self.single
        run.helpers = records.read_helpers(folder, ranks)
        run.read = read
        run.found = found
        written = run.written = self._written_files(guard, started)
        self._written += written
        writer = name if self.is_guarded else f"{name} or another process"
        self._list(f"The {writer} has written", written)
        self._list(f"The {name} has read these files of earlier runs", read)
        was_killed = _kills_for_memory() > kills_before
        if ending is Ending.REFUSED:
            run.refusal = guard.refusals[0]
        elif not run.is_complete and (was_killed or _OUT_OF_MEMORY.search(run.output)):
            run.ending = Ending.OUT_OF_MEMORY
        ended = "" if run.is_complete else f"{run.ending.value} after "
        seconds = time.time() - started
        done = f"{run.steps} of {self.steps} steps"
        if run.calls:
            done = f"{_calls_of(ranks)} call(s) of models"
            self._stored = variant
        self.say(f"{name}: {ended}{done} in {seconds:.0f} s")
        return run

    def _with_outputs(self, request: ProbeRequest) -> ProbeRequest:
        follows = self._stored == request.variant
        if not follows:
            self.remove_outputs()
            (self.folder / OUTPUTS).mkdir()
        return request._replace(outputs=str(self.folder / OUTPUTS), follows=follows)

    def remove_outputs(self) -> None:
        self._stored = None
        shutil.rmtree(self.folder / OUTPUTS, ignore_errors=True)

    def _show_status(self, text: str) -> None:
        (self.status or self.say)(text)

    def _list(self, heading: str, paths: Sequence[Path]) -> None:
        if paths:
            with (self.folder / FILE_LIST).open("a", errors="surrogateescape") as file:
                print(f"{heading}:", *map(files.shown, paths), sep="\n  ", file=file)

    def summarize_files(self) -> None:
        say = self.say
        if left := self.left_files():
            folders = files.first_of([path.parent for path in left])
            say(f"the runs have left {len(left)} new or changed file(s) in the folder {folders}")
        if self._restored:
            say(f"the runs replaced or removed {files.first_of(self._restored)}; all are back now")
        if self._changed:
            say(f"the runs have changed {files.first_of(self._changed)}; the old contents are kept")

    def left_files(self) -> list[Path]:
        """Returns the files that the runs so far have written, and that still exist."""
        return list(filter(os.path.exists, dict.fromkeys(self._written)))

    @property
    def is_guarded(self) -> bool:
        return Path("/") not in self.overwritable

    def _start(
        self, folder: Path, environment: dict[str, str], guard: Guard
    ) -> subprocess.Popen[bytes]:
        variables = {GUARD_VARIABLE: "1" if self.is_guarded else ""}

        def launch() -> subprocess.Popen[bytes]:
            return subprocess.Popen(
                self.command,
                env=environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C reaches only this process
                # This rules out vfork, which may keep the GIL from the guard until `execve` ends.
                preexec_fn=lambda: None,
            )

        with (folder / "output.txt").open("ab") as output:
            return guard.start(launch) if self.is_guarded else launch()

    def _run_to_end(
        self, name: str, folder: Path, environment: dict[str, str], guard: Guard
    ) -> Ending:
        others = _processes.descendants()  # such as a shell's `tee`, which this process inherits
        _processes.adopt_orphans()
        mark = f"{records.REQUEST_VARIABLE}={environment[records.REQUEST_VARIABLE]}"

        def processes() -> set[int]:
            of_services = _processes.with_variable(mark)
            return {*_processes.descendants(others), *of_services}

        saves = SaveWatch(processes)
        try:
            process = self._start(folder, environment, guard)
            ending = self._follow(name, process, folder, guard, saves)
            stopped = [x.pid for x in records.read_all(folder).values() if x.has_stopped]
            if still_open := saves.wait(stopped, self.timeout):
                self.say(f"{name}: is ended with {files.first_of(still_open)} still open")
                self._list(f"The {name} was ended with these files open", still_open)
            return Ending.REFUSED if guard.refusals else ending
        finally:
            # Ranks get no SIGTERM, on which trainers save a checkpoint.
            ranks = [record.pid for record in records.read_all(folder).values()]
            _processes.end_all(processes, [*ranks, *(x.thread for x in guard.refusals)])
            guard.close()
            self._restore(name, guard.copies)

    def _restore(self, name: str, copies: Copies) -> None:
        self.holds_files |= bool(copies.changed())
        restored = copies.restore()
        changed = copies.changed()
        self._restored += restored
        self._changed += changed
        own = f"; its own versions are in {copies.new_files}" if copies.new_files.exists() else ""
        self._list(f"The {name} has replaced or removed these, which are back{own}", restored)
        self._list(f"The {name} has changed these, whose copies are in {copies.old_files}", changed)

    def _written_files(self, guard: Guard, started: float) -> list[Path]:
        """Returns those in the working folder and in named folders first."""
        written = set(guard.written())
        if not self.is_guarded:
            written.update(files.written_since(self.command, started))
        found = [path for path in written if not path.is_relative_to(self.folder.resolve())]
        folders = [Path.cwd(), *files.named_folders(self.command)]
        return sorted(found, key=lambda path: (not any(map(path.is_relative_to, folders)), path))

    def _follow(
        self,
        name: str,
        process: subprocess.Popen[bytes],
        folder: Path,
        guard: Guard,
        saves: SaveWatch,
    ) -> Ending:
        started = last_step = last_notice = last_activity = time.monotonic()
        shown = calls = 0
        activity: object = None
        while not guard.refusals:
            _processes.exit_if_signaled()
            if not shown:
                saves.note_logs(lambda: bool(records.read_all(folder)))
            status = process.poll()  # before the records, which are then final
            if not shown and limits.UNGUARDED in _end_of(folder / "output.txt"):
                return Ending.FAILED  # The ranks on this node would wait for that process.
            ranks = records.read_all(folder)
            now = time.monotonic()
            for number in range(shown + 1, _steps_of(ranks) + 1):
                self._show_status(
                    f"{name}: step {number} of {self.steps} after {now - started:.0f} s"
                )
                shown, last_step = number, now
            if not shown and (count := _calls_of(records.read_callers(folder))) > calls:
                self._show_status(f"{name}: call {count} after {now - started:.0f} s")
                calls, last_step = count, now
            if now > max(last_step, last_notice) + _NOTICE_SECONDS:
                self._show_status(
                    f"{name}: {_waiting_text(folder, shown, calls)} after {now - started:.0f} s"
                )
                last_notice = now
            previous = activity
            activity = ranks, [written_mebibytes(record.pid) for record in ranks.values()]
            if activity != previous:
                last_activity = now
            if status is not None and not self._have_all_steps(ranks):
                return Ending.FAILED if status else Ending.FINISHED
            if status is not None or self._has_come_to_rest(ranks, now - last_activity):
                return Ending.STOPPED
            if now > last_step + self.timeout:
                return Ending.TIMED_OUT
            time.sleep(_POLL_SECONDS)
        return Ending.REFUSED

    def _has_come_to_rest(self, ranks: dict[int, RankRecord], quiet_seconds: float) -> bool:
        """A rank never stops if it first waits for one that has."""
        stopped = [record for record in ranks.values() if record.has_stopped]
        if not stopped:
            return False
        if len(stopped) == stopped[0].world_size:
            return True
        limit = _WAITING_RANK_SECONDS if self._have_all_steps(ranks) else _LATE_RANK_SECONDS
        return quiet_seconds > limit

    def _have_all_steps(self, ranks: dict[int, RankRecord]) -> bool:
        ended = [record for record in ranks.values() if len(record.steps) == self.steps]
        if not ended or len(ended) < ended[0].world_size:
            return False
        return len({record.steps[-1].updates for record in ended}) == 1


def _waiting_text(folder: Path, steps: int, calls: int) -> str:
    if calls and records.read_callers(folder):
        return f"waiting for call {calls + 1}"
    if (folder / records.PROBE_MARK).exists():
        return f"waiting for step {steps + 1}"
    return "cannot see or limit its steps: no Python with seqsync has imported PyTorch"


def _steps_of(ranks: dict[int, RankRecord]) -> int:
    return max((len(record.steps) for record in ranks.values()), default=0)


def _calls_of(ranks: dict[int, RankRecord]) -> int:
    return sum(model.calls for record in ranks.values() for model in record.calls)


def _environment(request: ProbeRequest, split: int | str | None) -> dict[str, str]:
    environment = {"PYTHONHASHSEED": "0", "PYTHONUNBUFFERED": "1", **os.environ}
    gpus.show_all(environment)  # An exported SEQSYNC_SPLIT has confined this process too.
    environment[records.REQUEST_VARIABLE] = request.encoded()
    if request.variant.precision:  # TorchScript would keep its types.
        environment["PYTORCH_JIT"] = "0"
    logs = Path(request.folder, "trackers")
    environment[TRACKERS_VARIABLE] = str(logs)
    trackers.set_variables(environment, logs)  # also for a Python without seqsync
    for name in "SEQSYNC_SPLIT", "SEQSYNC_CP_SIZE", "SEQSYNC_VERIFY":
        environment.pop(name, None)
    if split:
        environment["SEQSYNC_SPLIT"] = str(split)
        if _option_variables.codec():
            environment[_option_variables.DAEMON_SUMS] = request.codec or "1"
    else:
        for name in _option_variables.values():
            environment.pop(name, None)
    return environment


def _end_of(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _LOG_BYTES_READ))
        return file.read().decode(errors="replace")


def _kills_for_memory() -> int:
    """The kernel kills a process that exhausts the host's memory, which leaves no message."""
    with contextlib.suppress(OSError):
        for count in re.findall(r"^oom_kill (\d+)", Path("/proc/vmstat").read_text(), re.M):
            return int(count)
    return 0
