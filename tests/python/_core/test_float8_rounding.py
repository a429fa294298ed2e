"""Inputs in float8 can be compared, although PyTorch promotes that type to no other."""

import pytest
import torch

from seqsync.torch._core.consistency.rounding import is_negligible, is_rounding


@pytest.mark.parametrize("accepts", [is_negligible, is_rounding])
def test_different_float8_inputs_are_told_apart(accepts):
    inputs = torch.linspace(1, 2, 64)
    assert not accepts(inputs.to(torch.float8_e4m3fn), (-inputs).to(torch.float8_e4m3fn))
