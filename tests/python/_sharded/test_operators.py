"""Every operator with a rule gives the values, gradients and writes of one process."""

import os

import pytest
import torch
from support.parity import assert_close, pair
from support.sharded import operator_samples
from support.sharded.operator_samples import with_rules

import seqsync.torch
from seqsync.torch._sharded.tensor import Sharded


@pytest.mark.slow
@pytest.mark.prerelease
@pytest.mark.parametrize("part", range(3))
def test_pytorchs_operator_samples(ranks, part):
    """test_decisions.py has the remaining sixth of the operators."""
    for counts, wrong in ranks(with_rules, part):
        assert wrong == [] and counts["refused"] == 0 and counts["right"] > 555, counts


@pytest.mark.slow
@pytest.mark.prerelease
def test_one_operator(ranks):
    """For the author of a rule: OPERATOR=prelu pytest -k test_one_operator"""
    name = os.environ.get("OPERATOR", "cumsum")
    for counts, wrong in ranks(operator_samples.run, 25, lambda op: op.name.split(".")[-1] == name):
        assert wrong == [] and counts["refused"] == 0 and counts["right"] > 0, counts


class SkippingNans(torch.nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        y = y.masked_fill(y > 0.5, torch.nan)
        return torch.cat([y.nanmean(1), y.nansum(1)])


def reductions_with_nans():
    torch.manual_seed(0)
    model, reference = pair(SkippingNans(4, 4))
    x = torch.randn(1, 41, 4)
    assert_close(model(x), reference(x))
    report = seqsync.torch.explain(model)
    assert report.split_share == 1 and not report.gathers


def test_nanmean_and_nansum_skip_nans_across_ranks(ranks):
    ranks(reductions_with_nans)


def test_no_attribute_of_the_sharded_tensor_hides_one_of_pytorch():
    names = {name for name in {*vars(Sharded), *Sharded.__annotations__} if name[0] != "_"}
    assert names & {*dir(torch.Tensor)} == {
        *"shape ndim dtype device size dim numel stride".split()
    }
