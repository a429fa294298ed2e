"""Starts one run of the user's command, follows its steps, and ends all its processes."""

from __future__ import annotations

import contextlib
import ctypes
import enum
import os
import re
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from seqsync import _option_variables
from seqsync.compare import records
from seqsync.compare.records import ProbeRequest, RankRecord

_POLL_SECONDS = 0.2
_NOTICE_SECONDS = 60  # between two lines of progress
# Once a rank has stopped, another may still be in its step, save a checkpoint, or wait for it.
_LATE_RANK_SECONDS = 300  # without a sign of life, if some rank lacks a part of the last step
_WAITING_RANK_SECONDS = 5  # likewise, if none does
_TERMINATION_SECONDS = 10  # between SIGTERM and SIGKILL, and again after SIGKILL
_LOG_BYTES_READ = 1 << 20  # from the end of the command's output
_PR_SET_CHILD_SUBREAPER = 36
_OUT_OF_MEMORY = re.compile(
    r"MemoryError|(CUDA|HIP)( error:)? out of memory|DefaultCPUAllocator: (can't|not enough)"
)


class Ending(enum.Enum):
    STOPPED = "stopped"  # after the requested steps
    FINISHED = "finished"  # by itself, before them
    OUT_OF_MEMORY = "out of memory"
    FAILED = "failed"
    TIMED_OUT = "timed out"


@dataclass
class CommandRun:
    name: str  # such as "plain run"
    ending: Ending
    ranks: dict[int, RankRecord]
    output: str = ""  # the end of what the command has printed

    @property
    def steps(self) -> int:
        """The steps of the rank that has made the most."""
        return _steps_of(self.ranks)

    @property
    def is_complete(self) -> bool:
        return self.ending in (Ending.STOPPED, Ending.FINISHED)


@dataclass
class Runner:
    command: Sequence[str]
    steps: int
    timeout: float  # seconds without a new step
    folder: Path
    say: Callable[[str], None]

    def run(self, name: str, split: int | None) -> CommandRun:
        """Runs the command with SEQSYNC_SPLIT set to `split`, or without seqsync's variables."""
        folder = self.folder / name.replace(" ", "-")
        folder.mkdir()
        log = folder / "output.txt"
        request = ProbeRequest(str(folder), self.steps, os.getpid())
        kills_before = _kills_for_memory()
        others = _descendants()  # such as a shell's `tee`, which this process has inherited
        _adopt_orphans()
        self.say(f"{name}: starting; its output goes to {log}")
        try:
            with log.open("wb") as output:
                process = subprocess.Popen(
                    self.command,
                    env=_environment(request, split),
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,  # Ctrl-C reaches only this process
                )
            ending = self._follow(name, process, folder)
        finally:
            ranks = [record.pid for record in records.read_all(folder).values()]
            _end_all_processes(ranks, spared=others)
        run = CommandRun(name, ending, records.read_all(folder), _end_of(log))
        was_killed = _kills_for_memory() > kills_before
        if not run.is_complete and (was_killed or _OUT_OF_MEMORY.search(run.output)):
            run.ending = Ending.OUT_OF_MEMORY
        return run

    def _follow(self, name: str, process: subprocess.Popen[bytes], folder: Path) -> Ending:
        started = last_step = last_notice = last_activity = time.monotonic()
        shown = 0
        activity: object = None
        while True:
            status = process.poll()  # before the records, which are then final
            ranks = records.read_all(folder)
            now = time.monotonic()
            for number in range(shown + 1, _steps_of(ranks) + 1):
                self.say(f"{name}: step {number} of {self.steps} after {now - started:.0f} s")
                shown, last_step = number, now
            if now > max(last_step, last_notice) + _NOTICE_SECONDS:
                self.say(f"{name}: {_waiting_text(folder, shown)} after {now - started:.0f} s")
                last_notice = now
            previous = activity
            activity = ranks, [_written_mebibytes(record.pid) for record in ranks.values()]
            if activity != previous:
                last_activity = now
            if status is not None and not self._have_all_steps(ranks):
                return Ending.FAILED if status else Ending.FINISHED
            if status is not None or self._has_come_to_rest(ranks, now - last_activity):
                return Ending.STOPPED
            if now > last_step + self.timeout:
                return Ending.TIMED_OUT
            time.sleep(_POLL_SECONDS)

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


def _waiting_text(folder: Path, steps: int) -> str:
    if (folder / records.PROBE_MARK).exists():
        return f"waiting for step {steps + 1}"
    return "cannot see or limit its steps: no Python with seqsync has imported PyTorch"


def _steps_of(ranks: dict[int, RankRecord]) -> int:
    return max((len(record.steps) for record in ranks.values()), default=0)


def _written_mebibytes(pid: int) -> int:
    with contextlib.suppress(OSError):
        for count in re.findall(r"^wchar: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.M):
            return int(count) >> 20
    return 0


def _environment(request: ProbeRequest, split: int | None) -> dict[str, str]:
    environment = {"PYTHONHASHSEED": "0", "PYTHONUNBUFFERED": "1", **os.environ}
    environment[records.REQUEST_VARIABLE] = request.encoded()
    for name in "SEQSYNC_SPLIT", "SEQSYNC_CP_SIZE", "SEQSYNC_VERIFY":
        environment.pop(name, None)
    if split:
        environment["SEQSYNC_SPLIT"] = str(split)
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


def _adopt_orphans() -> None:
    """Launchers put ranks into sessions of their own, so only their ancestry finds them all."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _descendants(spared: Collection[int] = ()) -> list[int]:
    children = defaultdict(list)
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            _state, parent, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
            if int(path.name) not in spared:
                children[int(parent)].append(int(path.name))
    found = list(children[os.getpid()])
    for pid in found:
        found += children[pid]
    return found


def _end_all_processes(ranks: Collection[int], spared: Collection[int]) -> None:
    """Ranks get no SIGTERM, on which trainers save a checkpoint. The others may clean up."""
    interrupts = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    signal.pthread_sigmask(signal.SIG_BLOCK, interrupts)
    try:
        for pid in _descendants(spared):
            _send(pid, signal.SIGKILL if pid in ranks else signal.SIGTERM)
        started = time.monotonic()
        deadline = started + 2 * _TERMINATION_SECONDS
        while (left := _descendants(spared)) and time.monotonic() < deadline:
            for pid in left:
                if time.monotonic() > started + _TERMINATION_SECONDS:
                    _send(pid, signal.SIGKILL)
                with contextlib.suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
            time.sleep(_POLL_SECONDS / 4)
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, interrupts)


def _send(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)
