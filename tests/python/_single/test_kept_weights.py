"""On slow links, helpers keep frozen weights, and never use one that the script has changed."""

import mock_gpu
import pytest

from .running import FOUR_GPUS, GPUS, check, on

pytestmark = pytest.mark.slow

# How many of its two weights each step sends
SENT = {
    "unchanged": [2, 0, 0],
    "edited": [2, 1, 1, 1, 1, 0],
}
SPLITS = {name: len(steps) for name, steps in SENT.items()} | {
    "edited_between_passes": 2,
    "edited_before_recomputation": 2,
    "edited_in_call": 3,
    "offloaded": 2,
    "edited_by_a_thread": 3,
}


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-gpus"])
@on(GPUS, FOUR_GPUS)
def test_a_weight_is_sent_again_only_after_a_change(place, machine):
    cases = check(place, machine, "weights.py", SPLITS, **mock_gpu.settings(link=1e8))
    assert {name: cases[name].notes("sent") for name in SENT} == SENT
    (error,) = cases["edited_by_a_thread"].notes("error")
    assert error.startswith("UnsupportedError: a weight or a table has changed during a split pass")
