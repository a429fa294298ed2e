"""Draws loops, wrappers, groups, sizes and hidden state, and compares each with its plain run."""

import pytest
from support.seeds import seeds_from
from support.split.auto import compare_in_drawn_memory
from support.split.drawn import drawn
from support.split.jobs import compare
from support.versions import has

pytestmark = pytest.mark.slow


WRAPPERS = "DDP", "accelerate", *["FSDP2"] * has("torch", "2.6")


@pytest.mark.parametrize(
    "workers, size, count",
    [
        pytest.param(2, 2, 3, marks=pytest.mark.oldest),
        pytest.param(3, 3, 6, marks=pytest.mark.thorough),
        pytest.param(4, 2, 6, marks=pytest.mark.thorough),
        pytest.param(4, 4, 4, marks=pytest.mark.thorough),
    ],
)
def test_drawn_loops(launch, workers, size, count):
    seeds = seeds_from(100 * workers + 10 * size, count)
    launch(compare, size, drawn(seeds, WRAPPERS), workers=workers)


@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_drawn_loops_with_zero(launch, with_deepspeed):
    launch(compare, 2, drawn(seeds_from(0, 5), ("ZeRO-1", "ZeRO-2", "ZeRO-3")))


@pytest.mark.thorough
@pytest.mark.parametrize(
    "wrappers",
    [
        WRAPPERS,
        pytest.param(("ZeRO-1", "ZeRO-2", "ZeRO-3"), marks=pytest.mark.xdist_group("frameworks")),
    ],
    ids=["pytorch", "zero"],
)
def test_drawn_loops_in_drawn_memory(request, launch, wrappers):
    if "ZeRO-1" in wrappers:
        request.getfixturevalue("with_deepspeed")
    cases = drawn(seeds_from(500, 6), wrappers)
    for _, script in cases:
        script.threshold = ""
    for sizes in launch(compare_in_drawn_memory, cases, workers=4):
        assert set(sizes) == {1, 2, 4}
