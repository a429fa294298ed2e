"""Finds a command of srun whose tasks could not be guarded.

Slurm's daemon starts the tasks, so they lack the seccomp filter. Only a Python that loads the probe
can ask the guard instead.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

UNGUARDED = "seqsync-compare cannot protect your files from a process"  # as that process says
REMEDY = (
    "Put srun first, as in `srun -N1 -n1 seqsync-compare ... -- torchrun ...`, or pass "
    "--overwrite / to run without protection"
)
_FIRST_WORDS = "srun", "salloc", "env", "nice", "nohup", "time", "timeout"
_TAKES_VALUE = re.compile(r"-\w|--[\w-]+")  # or else it is a flag
_IMPORT_SECONDS = 120


def why_unguarded(command: Sequence[str]) -> str | None:
    names = [Path(word).name for word in command]
    if names[0] not in _FIRST_WORDS or "srun" not in names:
        return None
    exported = os.environ.get("SRUN_EXPORT_ENV") or os.environ.get("SLURM_EXPORT_ENV", "ALL")
    for previous, word in itertools.pairwise(command[names.index("srun") :]):
        if previous == "--export" or word.startswith("--export="):
            exported = word.removeprefix("--export=")
        if word.startswith("-"):
            continue
        if _loads_probe(word):
            has_variables = "ALL" in exported.upper().split(",")
            return None if has_variables else "srun does not export all variables to its tasks"
        is_script = "/" in word and shutil.which(word)
        if is_script or not _TAKES_VALUE.fullmatch(previous):
            break
    return "srun's tasks are no program of a Python that has seqsync"


def _loads_probe(word: str) -> bool:
    program = shutil.which(word)
    if program is None:
        return False
    python = [program]
    if not Path(program).name.startswith("python"):
        with open(program, "rb") as file:
            line = os.fsdecode(file.readline(256))
        if not (line.startswith("#!") and "python" in line):
            return False
        python = line.removeprefix("#!").split()
    check = [*python, "-c", "import seqsync.compare.probe"]
    return subprocess.run(check, capture_output=True, timeout=_IMPORT_SECONDS).returncode == 0
