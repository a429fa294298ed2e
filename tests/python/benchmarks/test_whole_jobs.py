"""tests/bench/whole-jobs: its extrapolation and verdicts, and a short form of it.

The tests import the benchmark late, since it needs a newer PyTorch than the oldest supported.
"""

import functools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from result_rows import regressions

BENCH = Path(__file__).parents[2] / "bench"
GIB = 2**30


def communicator_bytes(gpus):
    return GIB + (gpus - 1) * (448 << 20)


def by_formula(job, whole_in_layer=0, gathered=0, kept=0, reported=None):
    """Returns the result of a job whose memory is known at any size. The options plant faults."""
    from whole_jobs.jobs import Result
    from whole_jobs.observer import Phase

    parts = job.gpus if job.is_split else 1
    weights = (2 + job.layers) * GIB / max(job.gpus, 2)
    per_token = (200_000 + 8192 * job.layers) / parts
    if job.is_split:
        per_token += whole_in_layer * job.layers * (1 - 1 / parts) + gathered
    peaks = {
        "step 2": weights + per_token * job.length + job.is_split * GIB,
        "save": weights + job.is_split * kept,
    }
    nccl = GIB + job.is_split * communicator_bytes(job.gpus)
    phases = {name: Phase(x, x, weights, job.layers * parts, [], nccl) for name, x in peaks.items()}
    return Result(phases, 1 + job.layers, reported or 1 / parts)


@pytest.mark.parametrize("size", [2, 4, 8])
@pytest.mark.parametrize("is_split", [False, True])
def test_the_longest_sample_fills_a_gpu(size, is_split):
    from whole_jobs.jobs import Job
    from whole_jobs.scaling import USABLE_BYTES, Scaling

    run = functools.partial(by_formula, whole_in_layer=1000, gathered=5000)
    scaling = Scaling("fsdp2", run)
    length, phase = scaling.longest(size, is_split)
    real = run(Job("fsdp2", size, is_split, length, 36))
    room = USABLE_BYTES - is_split * communicator_bytes(size)
    assert real.phases[phase].peak == pytest.approx(room)
    figures = scaling.figures(size, is_split)
    assert (figures.collectives, figures.seconds) == (real.last_step.collectives, real.seconds)


@pytest.mark.parametrize(
    ("fault", "failing"),
    [
        ({}, []),
        ({"whole_in_layer": 1000}, ["longest sample over plain"]),
        ({"kept": GIB}, ["peak above plain, worst phase"]),
        ({"reported": 0.4}, ["error of that report"]),
    ],
)
def test_a_fault_fails_its_row(monkeypatch, fault, failing):
    from whole_jobs import report
    from whole_jobs.scaling import Scaling

    monkeypatch.setattr(report, "LENGTHS_REACHED", {})
    scaling = Scaling("fsdp2", functools.partial(by_formula, **fault))
    rows = [*report.judged_rows(scaling, 4), *report.judged_rows(scaling, 8)]
    assert [row["name"].partition(": ")[2] for row in regressions(rows)] == failing


def test_a_job_that_loses_its_gain_fails_although_it_meets_the_goal():
    from whole_jobs import report
    from whole_jobs.scaling import Scaling

    row = report.length_row(Scaling("fsdp2", by_formula), 2)
    assert (row["ok"], row["regressed"]) == (True, True)


@pytest.mark.parametrize(("predicted", "failing"), [(99, ["least"]), (110, []), (140, ["most"])])
def test_a_wrong_prediction_fails_its_row(predicted, failing):
    from whole_jobs import auto
    from whole_jobs.calls import Call, Record

    whole = Call(True, 10, {1: predicted}, before=0, real=100)
    beside = Call(True, 10, {1: predicted}, before=0, real=500, is_beside_turns=True)
    turn = Call(True, 100, {1: 1100, 2: 550}, before=0, real=500, ranks=2, is_beside_turns=True)
    records = Record([whole, beside], 0, 0), Record([whole, turn], 0, 0)
    assert auto.ratios(records)["turns on 2"] == [1.1]
    rows = regressions(auto.prediction_rows(records))
    assert [row["name"].split()[-1] for row in rows] == failing


def run_once(*options):
    """It has its own process, since the recipes' libraries would stay in that of `gpus`."""
    run = subprocess.run(
        [BENCH / "whole-jobs", "--once", "--layers=2", *options],
        env=os.environ | {"SEQSYNC_BENCH_PYTHON": sys.executable, "CUDA_VISIBLE_DEVICES": "0,1"},
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    return run.stdout


@pytest.mark.slow
@pytest.mark.prerelease
def test_wan_trains_on_a_clip_for_which_its_vae_does_not_fit():
    output = run_once("--only=wan", "--length=4", "--memory=21504")
    assert "plain on 2: out of memory at `latents = vae.encode" in output
    assert "wan, split on 2" in output


@pytest.mark.slow
@pytest.mark.prerelease
def test_two_gpus_halve_the_activations_of_a_whole_job(tmp_path):
    path = tmp_path / "rows.json"
    run_once("--only=sft", "--json", path)
    values = {row["name"]: row["value"] for row in json.loads(path.read_text())["rows"]}
    assert 0 < values["sft on 2: share of activations, allocator"] < 100 / 1.8
    assert values["sft on 2: seqsync's communicators"] == communicator_bytes(2) / GIB
