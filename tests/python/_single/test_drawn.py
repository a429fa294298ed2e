"""Drawn scripts for one GPU have the numbers of their plain runs, and their long calls are split.

support/split/one_gpu.py is their generator. SEQSYNC_TEST_SEEDS, such as 100-200, draws others.
"""

import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from support.processes import finish, line
from support.seeds import seeds_from
from support.split import changes
from support.split.one_gpu import Call, Script

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease

TESTS = Path(__file__).parents[1]


def results_of(place, seeds, has_gpus, **variables):
    folder = place.folder / str(len(place.started))
    folder.mkdir()
    variables["PYTHONPATH"] = f"{place.environment['PYTHONPATH']}{os.pathsep}{TESTS}"
    command = sys.executable, "-m", "support.split.one_gpu", folder, *seeds
    if has_gpus:
        command = sys.executable, TESTS / "mock_gpu/run", *command
        # With several GPUs, the plain run of Trainer would use DataParallel.
        variables["CUDA_VISIBLE_DEVICES"] = "0,1,2,3" if "SEQSYNC_SPLIT" in variables else "0"
    process = place.start(*command, OMP_NUM_THREADS=1, **variables)
    for seed in seeds:  # Each has its own deadline.
        assert line(process) == str(seed)
    finish(process)
    return [torch.load(folder / str(seed)) for seed in seeds]


def check_numbers(script, actual, plain):
    assert "error" not in plain, f"the plain run has failed: {plain['error']}"
    assert "error" not in actual, actual["error"]
    tolerance = 3e-2 if script.autocast else 1e-4
    for (name, x), (_, expected) in zip(actual["tensors"], plain["tensors"], strict=True):
        assert x.shape == expected.shape, f"{name}: other sizes"
        difference, norm = (x - expected).norm(), expected.norm()
        assert difference <= tolerance * norm, f"{name}: off by {difference / norm:.1e}"
    np.testing.assert_allclose(actual["log"], plain["log"], tolerance, 1e-7)
    assert actual["exact"] == plain["exact"], "other random states or counters"


def check_routes(script, actual):
    surroundings = {getattr(changes, name) for name, _ in script.surroundings}
    may_warn = not surroundings.isdisjoint(changes.AGAINST_OPERATORS)
    for text in actual["warnings"]:
        is_about_them = re.search("helpers lack|that the script has replaced", text)
        assert may_warn and is_about_them, f"unexpected warning: {text}"

    calls = map(Call._make, actual["calls"])
    whole = [x for x in calls if x.is_long and not (x.is_split or x.may_be_whole)]
    assert not whole, f"long calls ran whole: {whole}"
    if surroundings.isdisjoint(changes.AGAINST_CALLS):
        assert not actual["whole layers"], "layers of long calls ran whole"


@pytest.mark.parametrize(
    "size, has_gpus, first, count",
    [
        pytest.param(2, False, 0, 3, marks=thorough),
        pytest.param(3, False, 3, 5, marks=prerelease),
        pytest.param(4, False, 8, 4, marks=prerelease),
        pytest.param(2, True, 12, 4, marks=prerelease),
        pytest.param(4, True, 16, 3, marks=prerelease),
    ],
)
def test_drawn_scripts(place, size, has_gpus, first, count):
    seeds = seeds_from(first, count)
    expected = results_of(place, seeds, has_gpus)
    results = results_of(place, seeds, has_gpus, SEQSYNC_SPLIT=f"single:{size}")
    failures = []
    for script, actual, plain in zip(map(Script.draw, seeds), results, expected, strict=True):
        try:
            check_numbers(script, actual, plain)
            check_routes(script, actual)
        except AssertionError as error:
            failures.append(f"{script}\n{error}\nwarnings: {actual.get('warnings')}")
    assert not failures, "\n\n".join(failures)
