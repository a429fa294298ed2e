"""On slow links, helpers keep frozen weights, and never use one that the script has changed."""

import re

import mock_gpu
import pytest

from .running import FOUR_GPUS, GPUS, check, on, shortened

pytestmark = pytest.mark.slow

# How many of its two weights each step sends
SENT = {
    "unchanged": [2, 0, 0],
    "edited": [2, 1, 1, 1, 1, 0],
    "lost_helper": [2, 2],
}
SPLITS = {
    "unchanged": 3,
    "trained": 3,
    "swapped_by_a_thread": 3,
    "table": 1,
    "edited": 6,
    "edited_between_passes": 2,
    "edited_before_recomputation": 2,
    "edited_in_call": 3,
    "offloaded": 2,
    "lost_helper": (3, "the script starts new helpers"),
    "edited_by_a_thread": 2,
}


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2-gpus"])
@on(GPUS, FOUR_GPUS)
def test_a_weight_is_sent_again_only_after_a_change(place, machine):
    variables = mock_gpu.settings(link=1e9) | shortened(machine)
    cases = check(place, machine, "weights.py", SPLITS, **variables)
    assert {name: cases[name].notes("sent") for name in SENT} == SENT
    assert cases["trained"].notes("overlapped") == [0, 2, 2]
    assert cases["table"].notes("whole tables") == [0]
    (error,) = cases["lost_helper"].notes("error")
    assert re.match("Error: the helper on GPU [1-3] was ended by SIGKILL", error)
    (error,) = cases["edited_by_a_thread"].notes("error")
    assert error.startswith("UnsupportedError: a weight or a table has changed during a split pass")
