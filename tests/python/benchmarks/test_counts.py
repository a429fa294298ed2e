"""The benchmarks' rows that are counts have not regressed. tests/bench/README.md lists them.

The tests import the benchmarks late, since those need a newer PyTorch than the oldest supported.
"""

import argparse
import functools

import pytest
from result_rows import print_rows, regressions

pytestmark = [pytest.mark.thorough, pytest.mark.slow]


def assert_no_regression(rows):
    judged = print_rows(row for row in rows if row["target"] is not None)
    assert judged
    assert regressions(judged) == []


@pytest.mark.parametrize("name", ["padded"])
def test_waits_of_the_dry_run(gpus, name):
    from dry_run import ranks, report

    run_job = functools.partial(ranks.run, gpus=gpus)
    assert_no_regression(report.run(name, *report.JOBS[name], run_job))


@pytest.mark.parametrize("model", ["llama"])
@pytest.mark.parametrize("part", ["swapping_rows"])
def test_memory_of_layers(gpus, monkeypatch, part, model):
    from lean_layers import memory
    from lean_layers.models import MODELS

    monkeypatch.setattr(memory, "run_on_gpus", gpus)
    options = argparse.Namespace(rung=["tiles"], sizes=False)
    assert_no_regression(getattr(memory, part)(MODELS[model], options))
