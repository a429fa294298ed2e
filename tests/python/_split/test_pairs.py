"""Jobs with two habits have the plain weights and logs, split long batches, and wait for no timer.

support/split/pairs.py is their generator. SEQSYNC_TEST_SEEDS, such as 100-200, draws others.
"""

import importlib

import pytest
from support.gpus import join
from support.seeds import seeds_from
from support.split.pairs import HOOKS, PAIRS, Paired, compare_pairs

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


@pytest.fixture(autouse=True)
def _import_once():
    importlib.import_module("transformers.trainer")


FIXED = [
    Paired("DDP", ["optional branch", "layer drop"], accumulation=2, long_share=0.8),
    Paired("DDP", ["optional branch", "communication hook"], accumulation=2, long_share=0.8),
    Paired("DDP", ["call with gradients"], long_share=0.1),
    *(Paired("DDP", ["hook on one rank"], hook=hook, all_have_hook=True) for hook in HOOKS),
]


@pytest.mark.oldest
def test_unused_weights_extra_calls_and_hooks_that_log(launch):
    assert launch(compare_pairs, 2, FIXED)[0] >= len(FIXED)


def drawn(first, count):
    return list(map(Paired.draw, seeds_from(first, count)))


@pytest.mark.parametrize(
    "workers, value, first, count",
    [
        pytest.param(2, 2, 0, len(PAIRS), marks=thorough),
        pytest.param(2, "auto", 100, len(PAIRS), marks=prerelease),
        pytest.param(3, 3, 200, 14, marks=prerelease),
        pytest.param(4, 2, 214, 14, marks=prerelease),
    ],
)
def test_drawn_pairs(launch, workers, value, first, count):
    long_batches = launch(compare_pairs, value, drawn(first, count), workers=workers)
    assert long_batches[0] >= count


def compare_on_gpus(folder, scripts):
    join(folder)
    return compare_pairs(2, scripts, "cuda")


@pytest.mark.parametrize(
    "first, count", [pytest.param(306, 9, marks=thorough), pytest.param(315, 19, marks=prerelease)]
)
def test_drawn_pairs_on_gpus(gpus, tmp_path, first, count):
    assert gpus(compare_on_gpus, tmp_path, drawn(first, count))[0] >= count
