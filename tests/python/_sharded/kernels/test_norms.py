"""Fused norms, in the cases that their samples leave out."""

import pytest
import torch
from support.parity import assert_close
from torch import nn

import seqsync.torch
from seqsync.torch._samples.sample import Sample

pytestmark = pytest.mark.slow

APEX = "apex.normalization.fused_layer_norm"
TRITON_NORM = "mamba_ssm.ops.triton.layer_norm"


def group_norm(library, draw):
    return draw.layer(lambda: library.GroupNorm(2, 32, bias=True))(draw.tokens(2, 5, 32))


def two_inputs_and_two_weights(library, draw):
    x, x1, residual = (draw.tokens(2, 5, 32) for _ in range(3))
    weight, bias, weight1, bias1 = (draw.weight(32) for _ in range(4))
    return library.layer_norm_fn(x, weight, bias, residual, x1, weight1, bias1, prenorm=True)


def scaled_rows(library, draw):
    scales = draw.integers(4, 2, 5) + 1.0
    x, residual = (draw.tokens(2, 5, 32) for _ in range(2))
    return library.rms_norm_fn(x, draw.weight(32), None, residual, rowscale=scales)


def norm_of_each_head(library, draw):
    q = draw.tokens(2, 5, 3, 8).transpose(1, 2)
    return library.fused_rms_norm_affine_fwd(q, draw.weight(8), (8,), 1e-6)


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["apex.normalization.fused_layer_norm-norm_of_each_head"])
@pytest.mark.parametrize(
    ("library", "function"),
    [
        ("fla.modules", group_norm),
        (TRITON_NORM, two_inputs_and_two_weights),
        (TRITON_NORM, scaled_rows),
        (APEX, norm_of_each_head),
    ],
)
def test_a_norm_is_split(libraries, library, function):
    libraries.assert_split(Sample(library, function), workers=3)


def gate_of_another_shape(library, draw):
    norm = draw.layer(lambda: library.FusedRMSNormGated(16))
    return norm(draw.tokens(1, 6, 1, 16), draw.tokens(1, 6, 16))


def norm_over_tokens(library, draw):
    return library.fused_layer_norm_fwd(draw.tokens(2, 6, 8), (6, 8), 1e-6)


@pytest.mark.prerelease
@pytest.mark.parametrize(
    ("library", "function"), [("fla.modules", gate_of_another_shape), (APEX, norm_over_tokens)]
)
def test_a_norm_gathers_if_its_shapes_mean_something_else(libraries, library, function):
    for outcome in libraries.compare(Sample(library, function)):
        assert outcome.is_right
        assert outcome.gathers


class DropoutNorm(nn.Sequential):
    def forward(self, x):
        from mamba_ssm.ops.triton.layer_norm import layer_norm_fn

        x = super().forward(x)
        y, mask, _ = layer_norm_fn(x, torch.ones(32), None, dropout_p=0.5, return_dropout_mask=True)
        return x, y, mask


def drop_and_normalize():
    torch.manual_seed(0)
    model = seqsync.torch.parallelize(DropoutNorm(nn.Linear(8, 32)))
    x, y, mask = map(seqsync.torch.whole, model(torch.randn(1, 16, 8)))
    report = seqsync.torch.explain(model)
    assert report.split_share == 1
    assert not report.kernels
    assert_close(y, nn.functional.layer_norm(2 * x * mask, (32,), eps=1e-6))
    assert len(mask[0].unique(dim=0)) == 16


@pytest.mark.prerelease
def test_each_token_gets_its_own_dropout_mask(libraries):
    libraries.ranks(drop_and_normalize, imports=[TRITON_NORM])
