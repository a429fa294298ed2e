"""Subclasses of Trainer and Lightning modules, with drawn habits, have their plain runs."""

import functools
import importlib

import pytest
from support.seeds import seeds_from
from support.split.auto import compare_in_drawn_memory
from support.split.jobs import compare
from support.split.steps import Step

pytestmark = pytest.mark.slow


def in_folder(step, folder, job):
    job.folder = str(folder)
    step(job)


def drawn(framework, seeds, folder):
    cases = []
    for step in map(Step.draw, seeds):
        loop = functools.partial(in_folder, step, folder)
        vars(loop).update(whole=True, __name__=repr(step))
        cases.append((framework, loop))
    return cases


def _compare(cases):
    lines, runs = compare(2, cases)
    if cases[0][0] != "Trainer":  # Lightning runs its last batch inside the optimizer's step
        assert not any("sums the gradients of each turn" in line for line in lines)
    for split, _, _ in runs:  # some calls of each run are whole
        assert split["own tokens"] < 0.8 * split["tokens"]


@pytest.mark.parametrize(
    "framework, first, count",
    [
        pytest.param("Trainer", 0, 2, marks=pytest.mark.oldest),
        pytest.param("Trainer", 2, 8, marks=pytest.mark.thorough),
        pytest.param("lightning", 10, 5, marks=[pytest.mark.thorough, pytest.mark.oldest]),
        pytest.param("pytorch_lightning", 15, 3, marks=pytest.mark.thorough),
    ],
)
def test_drawn_steps(launch, tmp_path, framework, first, count):
    importlib.import_module("transformers.trainer" if framework == "Trainer" else framework)
    launch(_compare, drawn(framework, seeds_from(first, count), tmp_path))


@pytest.mark.thorough
@pytest.mark.parametrize("framework, first", [("Trainer", 20), ("lightning", 30)])
def test_drawn_steps_in_drawn_memory(launch, tmp_path, framework, first):
    importlib.import_module("transformers.trainer" if framework == "Trainer" else framework)
    cases = drawn(framework, seeds_from(first, 3), tmp_path)
    for _, loop in cases:
        loop.args[0].threshold = ""
    for sizes in launch(compare_in_drawn_memory, cases, workers=4):
        assert set(sizes) == {1, 2, 4}
