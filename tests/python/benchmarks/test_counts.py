"""The benchmarks' rows that are counts have not regressed. tests/bench/README.md lists them.

The tests import the benchmarks late, since those need other libraries or a newer PyTorch.
"""

import argparse
import contextlib
import functools
import importlib

import pytest
from _sharded.kernels.libraries import Libraries
from result_rows import print_rows, regressions

pytestmark = [pytest.mark.prerelease, pytest.mark.slow]


def assert_no_regression(rows):
    judged = print_rows(row for row in rows if row["target"] is not None)
    assert judged
    assert regressions(judged) == []


def rows_of_all_cases(benchmark):
    module = importlib.import_module(benchmark)
    return [row for name in module.CASES for row in module.rows_of(name)]


@pytest.mark.parametrize("benchmark", ["kernel_counts", "low_precision"])
def test_kernels(benchmark):
    with contextlib.closing(Libraries()) as process:
        assert_no_regression(process.call(rows_of_all_cases, benchmark))


@pytest.mark.parametrize("name", ["padded", "hunyuan"])
def test_waits_of_the_dry_run(gpus, name):
    from dry_run import ranks, report

    run_job = functools.partial(ranks.run, gpus=gpus)
    assert_no_regression(report.run(name, *report.JOBS[name], run_job))


def test_the_cost_of_a_turn(gpus):
    from dry_run import turn_cost, workloads

    model = workloads.Documents(layers=2, heads=8, kv_heads=8, mlp_width=768, vocabulary=1024)
    case = turn_cost.CASES["cost-fsdp"]._replace(model=model, calls=None)
    rows = list(turn_cost.run("small", case, gpus=gpus))
    assert_no_regression(rows)
    values = {row["name"]: row["value"] for row in rows}
    assert values["small: a turn's Python calls over plain"] > 1


def listed(function, *arguments):
    return list(function(*arguments))


@pytest.mark.parametrize("batches", ["packs", "padded batches", "one sequence"])
def test_reserved_memory_with_changing_batches(gpus, batches):
    from changing_batches import SETTINGS, memory_rows

    assert_no_regression(gpus(listed, memory_rows, batches, workers=2, env=SETTINGS)[0])


def test_plans_for_changing_batches(gpus):
    from changing_batches import SETTINGS, plan_rows

    assert_no_regression(gpus(listed, plan_rows, workers=2, env=SETTINGS)[0])


@pytest.mark.parametrize("model", ["llama", "wan"])
@pytest.mark.parametrize("part", ["peak_rows", "offloading_rows", "swapping_rows"])
def test_memory_of_layers(gpus, monkeypatch, part, model):
    from lean_layers import memory
    from lean_layers.models import MODELS

    monkeypatch.setattr(memory, "run_on_gpus", gpus)
    options = argparse.Namespace(rung=["tiles"], sizes=False)
    assert_no_regression(getattr(memory, part)(MODELS[model], options))
