"""Drawn jobs have the weights, logs and random streams of their plain runs.

support/split/drawn.py is their generator. SEQSYNC_TEST_SEEDS, such as 100-200, draws others.
"""

import importlib

import pytest
from support.seeds import seeds_from
from support.split.auto import compare_in_drawn_memory, routes_of_calls
from support.split.drawn import Script, drawn
from support.split.jobs import compare
from support.split.restarts import with_random_restarts
from support.versions import has

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease
oldest = pytest.mark.oldest
with_frameworks = pytest.mark.xdist_group("frameworks")

DRIVERS = {
    "pytorch": ("DDP", "accelerate", *["FSDP2"] * has("torch", "2.6")),
    "zero": ("ZeRO-1", "ZeRO-2", "ZeRO-3"),
    "trainer": ("Trainer",),
    "lightning": ("lightning", "pytorch_lightning"),
}


@pytest.fixture
def drivers(request, kind):
    """Imports their libraries once for all ranks."""
    if kind == "zero":
        request.getfixturevalue("with_deepspeed")
    for name in {"trainer": ["transformers.trainer"], "lightning": DRIVERS[kind]}.get(kind, ()):
        importlib.import_module(name)
    return DRIVERS[kind]


@pytest.mark.daemon_route
@pytest.mark.parametrize(
    "kind, workers, size, count",
    [
        pytest.param("pytorch", 2, 2, 3, marks=oldest),
        pytest.param("pytorch", 3, 3, 6, marks=prerelease),
        pytest.param("pytorch", 4, 2, 6, marks=prerelease),
        pytest.param("zero", 2, 2, 5, marks=[prerelease, with_frameworks]),
    ],
)
def test_own_loops(launch, drivers, workers, size, count):
    seeds = seeds_from(100 * workers + 10 * size, count)
    launch(compare, size, drawn(seeds, drivers), workers=workers)


@thorough
@pytest.mark.parametrize("driver", ["DDP", *["FSDP2"] * has("torch", "2.6")])
def test_reentrant_checkpoints_and_second_calls(launch, driver):
    states = "attribute", "generator", "kept loss"
    reentrant = Script(driver, reentrant=True, states=states, between=["gather", "nothing"] * 2)
    two_calls = Script(driver, reentrant=False, states=states, between=["second call"] * 4)
    launch(compare, 2, [(driver, reentrant), (driver, two_calls)])


@thorough
@with_frameworks
def test_a_call_without_gradients_amid_a_step_of_zero(launch, with_deepspeed):
    script = Script("ZeRO-2", between=["nothing", "own teacher"], threshold="0")
    launch(compare, 2, [(script.driver, script)])


def compare_in_framework(cases):
    lines, runs = compare(2, cases)
    if cases[0][0] != "Trainer":  # Lightning runs its last batch inside the optimizer's step
        assert not any("sums the gradients of each turn" in line for line in lines)
    assert any("long and whole" in plain for _, plain, _ in runs)
    for (_, script), (split, _, _) in zip(cases, runs, strict=True):
        assert "long and whole" not in split, script
        most = 0.8 if script.threshold == "0" else 1
        assert split["own tokens"] < most * split["tokens"], script
    # Validation may run whole, and so may short batches.
    own = sum(split["own tokens"] for split, _, _ in runs)
    assert own < 0.8 * sum(split["tokens"] for split, _, _ in runs)


@pytest.mark.parametrize(
    "kind, first, count",
    [
        pytest.param("trainer", 0, 2, marks=oldest),
        pytest.param("trainer", 2, 6, marks=thorough),
        pytest.param("lightning", 10, 6, marks=[prerelease, oldest]),
    ],
)
def test_frameworks(launch, drivers, first, count):
    launch(compare_in_framework, drawn(seeds_from(first, count), drivers))


def compare_by_position(folder, cases):
    """The daemons restart at random times, if there is a `folder` for them."""
    with routes_of_calls() as routes:
        _, runs = with_random_restarts(folder, 2, cases) if folder else compare(2, cases)
    for (_, script), (split, plain, _) in zip(cases, runs, strict=True):
        assert "long and whole" in plain and "long and whole" not in split, script
    assert "." in routes


@thorough
@pytest.mark.cases(prerelease=["44-True-trainer"])
@pytest.mark.parametrize("kind", ["trainer"])
@pytest.mark.parametrize("first, restarts", [(40, False), (44, True)])
def test_a_long_batch_at_each_position_of_a_step(launch, drivers, tmp_path, first, restarts):
    fixed = {"accumulation": 4, "threshold": ""}
    cases = drawn(seeds_from(first, 4), ["Trainer by position"], **fixed)
    launch(compare_by_position, tmp_path if restarts else None, cases)


@pytest.mark.parametrize(
    "kind, first, count",
    [
        pytest.param("pytorch", 500, 6, marks=prerelease),
        pytest.param("zero", 500, 3, marks=[prerelease, with_frameworks]),
        pytest.param("trainer", 20, 3, marks=prerelease),
        pytest.param("lightning", 30, 2, marks=thorough),
    ],
)
def test_drawn_memory(launch, drivers, first, count):
    cases = drawn(seeds_from(first, count), drivers, threshold="")
    for sizes in launch(compare_in_drawn_memory, cases, workers=4):
        assert set(sizes) == {1, 2, 4}
