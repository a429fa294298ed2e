"""Tells the processes of one run from those of another run that uses the same host and port."""

from __future__ import annotations

import json
import os
import zlib
from typing import Any, NamedTuple

DEFAULT_PORT = 29500
_JOB_PORTS = range(20000, 29000)  # below PyTorch's defaults and Linux's ephemeral ports
_LAST_SRUN_STEP = 0xFFFFFFF0  # higher IDs are batch scripts and the shell of salloc
_OWNER_KEY = "seqsync/owner"


class Identity(NamedTuple):
    """What a process knows of its run, from the strongest evidence to the weakest."""

    name: str = ""  # which the user has given
    step: str = ""  # of Slurm, if one srun has started the whole run
    job: str = ""  # of Slurm, if the whole run lies within it
    command: str = ""  # a digest, since a command may contain secrets

    @classmethod
    def of_process(cls, count: int, name: str, command: str = "") -> Identity:
        """The identity of one of a run's `count` ranks or nodes."""
        job = os.environ.get("SLURM_JOB_ID")
        if not job or "SLURM_HET_SIZE" in os.environ:  # each component has its own job ID
            return cls(name, command=command)
        step = _number("SLURM_STEP_ID")
        tasks = _number("SLURM_STEP_NUM_TASKS") or _number("SLURM_NTASKS")
        if step is not None and step <= _LAST_SRUN_STEP and tasks == count:
            return cls(name, f"{job}.{step}", job, command)
        nodes = _number("SLURM_JOB_NUM_NODES") or _number("SLURM_NNODES") or count
        return cls(name, job=job if nodes >= count else "", command=command)

    @classmethod
    def of_store(cls, store: Any) -> Identity | None:
        """The run that serves `store`, once it has called `own`."""
        if not store.check([_OWNER_KEY]):
            return None
        return cls(*json.loads(store.get(_OWNER_KEY)))

    def own(self, store: Any) -> None:
        store.set(_OWNER_KEY, json.dumps(self))

    def is_same_run(self, other: Identity) -> bool | None:
        """Decides by the name or the scheduler. Returns None if only the commands are left."""
        if self.name or other.name:
            return self.name == other.name
        if self.step and other.step:
            return self.step == other.step
        if self.job and other.job:
            return self.job == other.job
        return None

    @property
    def job_port(self) -> int:
        """A port that differs between the jobs of a node, except in one of 9,000 cases."""
        digest = zlib.crc32((self.step or self.job).encode())
        return _JOB_PORTS[digest % len(_JOB_PORTS)]

    def __str__(self) -> str:
        if self.name:
            return f"the run {self.name!r}"
        if self.job:
            return f"Slurm job {self.step or self.job}"
        return "an unnamed run"


def _number(variable: str) -> int | None:
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else None
