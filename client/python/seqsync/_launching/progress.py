"""Lets the worker of an elastic job tell its launcher how far it has come.

An exit status cannot say that: a preempted worker may exit with 0 while the job goes on. So a run
has finished only if some worker exits with 0 and no worker has come further than that one.

The launcher names a directory in SEQSYNC_LAUNCHER_DIR. client/ctl/run/progress.c uses it likewise.

    progress-RANK    "STEPS PHASE" as two numbers, from the worker
    may-restart      exists while the launcher has a restart left
"""

from __future__ import annotations

import contextlib
import enum
import os
import signal
from pathlib import Path
from typing import NamedTuple

from seqsync import _patches, _waits

VARIABLE = "SEQSYNC_LAUNCHER_DIR"


class WorkerPhase(enum.IntEnum):
    """What a worker does after its last finished step. The last three need a further step."""

    IDLE = 0
    SAVING = 1  # rank 0 may be doing so, in the loop's body or after the loop
    COMPUTING = 2
    PREEMPTED = 3
    RAISED = 4  # it has left the job after an exception that not all ranks had


class Progress(NamedTuple):
    """Compares as a tuple. A worker that reports nothing has the least value."""

    steps: int = 0
    phase: int = WorkerPhase.IDLE


class Files:
    """The files in a launcher's directory."""

    def __init__(self, directory: str) -> None:
        self._directory = Path(directory)
        self.may_restart = self._directory / "may-restart"

    def path(self, rank: int) -> Path:
        return self._directory / f"progress-{rank}"

    def read(self, rank: int) -> Progress:
        try:
            steps, phase = self.path(rank).read_text().split()
        except (FileNotFoundError, ValueError):  # not written yet
            return Progress()
        return Progress(int(steps), int(phase))

    def write(self, rank: int, progress: Progress) -> None:
        """One write of a fixed length, so that a kill cannot leave the file empty."""
        descriptor = os.open(self.path(rank), os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, f"{progress.steps:20d} {progress.phase:d}\n".encode())
        finally:
            os.close(descriptor)


class Reporter:
    """The worker's side. It does nothing under a launcher that names no directory."""

    def __init__(self, rank: int) -> None:
        directory = os.environ.get(VARIABLE, "")
        # A worker in a container may have the launcher's variables without its files.
        self._files = Files(directory) if os.access(directory, os.W_OK) else None
        self._rank = rank  # as the launcher counts
        self._pid = os.getpid()
        self._steps = 0
        self._total = 0
        self._leaving: WorkerPhase | None = None

    def loop(self, total: int) -> contextlib.AbstractContextManager[None]:
        """Surrounds a loop up to step `total`, in which SIGTERM counts as a preemption."""
        self._total = total
        if self._files is None:
            return contextlib.nullcontext()
        return _patches.signal_handler(signal.SIGTERM, self._on_sigterm)

    def report(self, steps: int, phase: WorkerPhase) -> None:
        self._steps = steps
        if self._leaving and steps < self._total:
            phase = self._leaving
        if self._files and os.getpid() == self._pid:  # and not a forked child
            try:
                self._files.write(self._rank, Progress(steps, phase))
            except OSError as error:  # A full disk is no reason to stop training.
                self._files = None
                _waits.log.warning(
                    "seqsync: rank %d cannot report its steps, so the launcher's exit status may "
                    "be wrong: %s",
                    self._rank,
                    error,
                )

    @property
    def is_preempted(self) -> bool:
        return self._leaving == WorkerPhase.PREEMPTED

    def would_be_replaced(self) -> bool:
        """Whether steps are left, and the launcher would restart this worker."""
        if self._files is None or self._steps >= self._total:
            return False
        return self._files.may_restart.exists()

    def leave(self, cause: WorkerPhase) -> None:
        """Reports `cause` from now on, unless the worker still finishes its loop."""
        if self._steps < self._total:
            self._leaving = cause
            self.report(self._steps, cause)

    def _on_sigterm(self) -> None:
        self.leave(WorkerPhase.PREEMPTED)
