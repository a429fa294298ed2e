"""`auto` leaves alone the batches that fit. tests/bench/economy runs all families."""

import pytest
from support.split.economy import Case

pytestmark = [pytest.mark.slow, pytest.mark.thorough]


@pytest.mark.cases(prerelease=["unet-tight"])
@pytest.mark.parametrize(
    "family, setting",
    [("whisper", "roomy"), ("unet", "tight"), ("step_number", "tight"), ("parts", "roomy")],
)
def test_few_turns_are_needless(gpus, family, setting):
    case = Case(family)
    counts = case.count(gpus, setting, *case.needs(gpus))
    assert not counts.out_of_memory
    assert counts.fitting >= 10
    assert counts.needless <= 3 and counts.extra <= 3, counts
