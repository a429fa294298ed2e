"""Random programs give the same values, views and gradients on split and on whole tensors."""

import pytest
from support.sharded.random_programs import (
    PROGRAMS,
    programs,
)


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["2"])
@pytest.mark.parametrize("workers", [pytest.param(2, marks=pytest.mark.oldest), 3])
def test_random_programs(ranks, workers):
    ranks(programs, range(workers * PROGRAMS, (workers + 1) * PROGRAMS), workers=workers)
