"""Runs the scripts for one GPU in scripts/, plainly and under SEQSYNC_SPLIT=single.

Starting a script with its helpers takes long. So one process runs several *cases*, which are
functions of the script. Each returns its results, and the debug log shows its routes.
"""

import json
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


def shortened(machine):
    """Returns variables with which short, cheap clips are split. Three CPUs get long ones."""
    return {} if machine == THREE_CPUS else {"SEQSYNC_SPLIT_ABOVE": 0}


def on(*machines):
    return pytest.mark.parametrize("machine", machines, ids=str)


class Case(NamedTuple):
    results: dict
    log: str

    @property
    def routes(self):
        """Has each long call's route and its cause, such as ("runs whole", "it is ...")."""
        return re.findall(r"seqsync: \w+ (is split|runs whole), since ([^;\n]*)", self.log)

    @property
    def splits(self):
        """Counts the split calls. They count only if the helpers have held a shard."""
        return sum(route == "is split" for route, _ in self.routes) * self.notes("has shards")[0]

    def notes(self, name):
        """Returns the values that the script has passed to `common.note`."""
        return list(map(json.loads, re.findall(rf"^== {name}: (.*)", self.log, re.M)))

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
    misses = [x for name in names for x in _misses(name, split.cases[name], plain.cases[name])]
    assert not misses, "\n\n".join(misses)
    assert split.output == plain.output, (split.output, plain.output)
    assert split.files.keys() == plain.files.keys(), split.files.keys() ^ plain.files.keys()
    texts = [name for name in split.files if name.endswith(".txt")]
    assert [split.files[name] for name in texts] == [plain.files[name] for name in texts]
    return split.cases


def _misses(name, case, plain):
    """Small values, such as most gradients, get a smaller absolute tolerance."""
    assert case.results.keys() == plain.results.keys(), name
    for key, expected in plain.results.items():
        largest = expected.double().abs().max().item() if expected.numel() else 0
        rtol, atol = 1e-4, min(2e-5, 1e-3 * largest + 1e-8)
        if expected.dtype == torch.bfloat16:
            rtol, atol = 0, 2e-2 * largest
        try:
            torch.testing.assert_close(case.results[key], expected, rtol=rtol, atol=atol)
        except AssertionError as error:
            yield f"{name}, {key}: {error}\n{case.log}"
            return


def check_routes(cases, expected):
    """`expected` has each case's split calls, or those and a pattern for each of its warnings."""
    wanted = {name: x if isinstance(x, tuple) else (x,) for name, x in expected.items()}
    found = {}
    for name, case in cases.items():
        patterns = wanted[name][1:]
        named = (next((x for x in patterns if re.search(x, text)), text) for text in case.warnings)
        found[name] = case.splits, *named
    differing = {name: found[name] for name in wanted if found[name] != wanted[name]}
    assert not differing, "\n".join(f"{x}: {y}, not {wanted[x]}" for x, y in differing.items())


def check(place, machine, script, expected, **variables):
    """Compares the `expected` cases with the plain run, and checks their routes."""
    cases = compare(place, machine, script, *expected, **variables)
    check_routes(cases, expected)
    return cases
