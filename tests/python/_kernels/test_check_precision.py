"""`check` and `verify` pass with TF32, as in NVIDIA's containers, and still find a fault."""

from unittest import mock

import pytest
import torch
from torch import nn

import seqsync
from seqsync.torch import check, parallelize, verify
from seqsync.torch._core.step import Step


def passes(fault=0.0, cases=()):
    """Returns the verdict of `check`, and its errors in float32, if attention is off by `fault`."""
    attention = Step.attention

    def faulty(*args, **kwargs):
        out = attention(*args, **kwargs)
        return out * (1 + fault) if out.dtype == torch.float32 else out

    with (
        mock.patch.object(check, "CASES", [case for case in check.CASES if case.name in cases]),
        mock.patch.object(check, "_report", wraps=check._report) as report,
        mock.patch.object(Step, "attention", faulty),
    ):
        passed = check.check(torch.device("cuda", torch.cuda.current_device()))
    calls = [call.args for call in report.call_args_list]
    return passed, {name: error for name, dtype, _, _, error, *_ in calls if dtype.itemsize == 4}


def with_and_without_tf32():
    assert not passes(1e-4, ["two tokens"])[0]
    torch.set_float32_matmul_precision("high")
    passed, errors = passes(cases=["one token", "two tokens", "prompt", "options"])
    assert passed
    assert min(errors["model"], errors["options"]) > 1e-4  # so TF32 has been on
    assert not passes(5e-3, ["two tokens"])[0]


@pytest.mark.prerelease
def test_check_allows_for_tf32_only_if_it_is_on(gpus):
    gpus(with_and_without_tf32)


class Scales(nn.Module):
    """Plants a fault, which only a split call has."""

    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def forward(self, x):
        return x if type(x) is torch.Tensor else x * self.factor


def verified():
    torch.set_float32_matmul_precision("high")
    x = torch.randn(1, 200, 16, device="cuda")

    def run(factor):
        model = nn.Sequential(nn.Linear(16, 16), Scales(factor), nn.Linear(16, 16))
        return verify(parallelize(model.cuda()), lambda model: model(x).square().mean())

    assert "within 1e-02" in run(1)
    with pytest.raises(seqsync.Error, match="differs from the unsplit"):
        run(1.05)


@pytest.mark.thorough
def test_verify_allows_for_tf32(gpus):
    gpus(verified)
