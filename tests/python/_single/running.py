"""Runs the scripts for one GPU in scripts/, plainly and under SEQSYNC_SPLIT=single.

Starting a script with its helpers takes long. So one process runs several *cases*, which are
functions of the script. Each returns its results, and the debug log shows its turns.
"""

import re
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import real_gpu
import torch
from mock_gpu import build
from support.processes import finish

SCRIPTS = Path(__file__).with_name("scripts")


class Machine(NamedTuple):
    size: int
    has_gpus: bool

    def __str__(self):
        return f"{self.size}-{'gpus' if self.has_gpus else 'cpus'}"


CPUS, THREE_CPUS = Machine(2, False), Machine(3, False)
GPUS, FOUR_GPUS = Machine(2, True), Machine(4, True)


def on(*machines):
    return pytest.mark.parametrize("machine", machines, ids=str)


class Case(NamedTuple):
    results: dict
    log: str

    @property
    def turns(self):
        """Counts the calls whose last route is a turn."""
        routes = re.findall(r"rank 0: \S+ \w+ (begins again and )?(takes a turn)?", self.log)
        last = [
            x
            for x, following in zip(routes, [*routes[1:], ("",)], strict=False)
            if not following[0]
        ]
        return sum(bool(turn) for _, turn in last)

    @property
    def copies(self):
        return self.log.count("needs a new copy")

    @property
    def warnings(self):
        return re.findall(r"SeqsyncWarning: (.*)", self.log)


class Run(NamedTuple):
    cases: dict[str, Case]
    output: str
    files: dict[str, bytes]  # that the script has written


def variables_for(place, machine, split):
    variables = {"SEQSYNC_SPLIT": split, "OMP_NUM_THREADS": 1, "HF_HUB_OFFLINE": 1}
    variables |= {"PYTHONDONTWRITEBYTECODE": "", "CUDA_VISIBLE_DEVICES": ""}
    if machine.has_gpus and real_gpu.found():
        variables |= real_gpu.variables_for_helpers(machine.size if split else 1)
    elif machine.has_gpus:
        folder = place.folder / f"mock{len(place.started)}"
        folder.mkdir()
        variables |= build.environment() | build.variables_of_run(folder)
        variables["PYTHONPATH"] += f":{place.environment['PYTHONPATH']}"
        variables["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(machine.size if split else 1)))
    else:
        variables["DS_ACCELERATOR"] = "cpu"  # or DeepSpeed prints a warning with the time
    return variables


def start(place, machine, split, script, *names, **variables):
    """Starts `script` in a new folder, which it returns too."""
    if not (place.folder / "scripts").exists():
        shutil.copytree(SCRIPTS, place.folder / "scripts")
    folder = place.folder / f"run{len(place.started)}"
    folder.mkdir()
    if real_gpu.found():
        real_gpu.skip_if_mock_is_set(variables)
    variables = variables_for(place, machine, split) | {"SEQSYNC_LOG": "debug"} | variables
    path = place.folder / "scripts" / script
    return place.start(sys.executable, path, folder, *names, **variables), folder


def collect(place, process, folder):
    output, log = finish(process)
    assert not [x.read_text() for x in place.folder.glob("mock*/findings")]
    parts = re.split(r"^== case (\w+)\n", log, flags=re.M)[1:]
    logs = dict(zip(parts[::2], parts[1::2], strict=True))
    cases = {name: Case(torch.load(folder / f"{name}.pt"), text) for name, text in logs.items()}
    paths = (x for x in folder.rglob("*") if x.is_file() and x.suffix != ".pt")
    return Run(cases, output, {str(x.relative_to(folder)): x.read_bytes() for x in paths})


def run(place, machine, script, *names, split=None, **variables):
    split = f"single:{machine.size}" if split is None else split
    return collect(place, *start(place, machine, split, script, *names, **variables))


def compare(place, machine, script, *names, **variables):
    """Returns the cases under `single`, whose results, output and files are the plain run's."""
    plain = run(place, machine, script, *names, split="", **variables)
    split = run(place, machine, script, *names, **variables)
    assert list(split.cases) == list(plain.cases) == list(names)
    for name, case in split.cases.items():
        torch.testing.assert_close(
            case.results,
            plain.cases[name].results,
            rtol=1e-4,
            atol=2e-5,
            msg=lambda text, name=name, case=case: f"{name}: {text}\n{case.log}",
        )
    assert split.output == plain.output, (split.output, plain.output)
    assert split.files.keys() == plain.files.keys(), split.files.keys() ^ plain.files.keys()
    texts = [name for name in split.files if name.endswith(".txt")]
    assert [split.files[name] for name in texts] == [plain.files[name] for name in texts]
    return split.cases


def routes(cases):
    """Returns the turns, the new copies and the warnings of each case."""
    return {name: (x.turns, x.copies, x.warnings) for name, x in cases.items()}
