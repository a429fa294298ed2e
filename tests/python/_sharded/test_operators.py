"""Every operator with a rule gives the values, gradients and writes of one process."""

import pytest

from _sharded import operator_samples


def with_rules(share):
    """`tests/bench/models` runs more samples, and the other operators too."""
    from torch.testing._internal.common_methods_invocations import op_db

    ruled = [op for op in op_db if operator_samples.has_rule(op) and "masked." not in op.name]
    return operator_samples.run(3, lambda op: any(op is x for x in ruled[share::2]))


@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize("share", [0, 1])
def test_pytorchs_operator_samples(ranks, share):
    for counts, wrong in ranks(with_rules, share):
        assert wrong == [] and counts["refused"] == 0 and counts["right"] > 1000, counts
