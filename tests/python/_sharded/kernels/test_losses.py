"""Fused losses with their options, on ranks that have different numbers of labels."""

import functools
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn
from torch.nn import functional as F

import seqsync.torch
from seqsync.torch._samples.losses import CLASSES, WIDTH, head, labels, logits
from seqsync.torch._samples.sample import Sample

LIGER = "liger_kernel.transformers"
ALL_RESULTS = dict.fromkeys(
    ["return_z_loss", "return_token_accuracy", "return_predicted_tokens"], True
)
Z_LOSS = {"lse_square_scale": 0.05}


def liger_losses(library, draw, weighted=False, **options):
    """On 3 ranks, the first has no label and the second has fewer than the third."""
    class_weights = draw.weight(CLASSES).detach().exp() if weighted else None
    x, weight = head(draw)
    bias = draw.weight(CLASSES)
    target = labels(draw)
    target[3] = -100
    target[4:7] = 5
    bias = bias + 4 * (torch.arange(CLASSES) == 5)  # so that some predictions are right
    options |= {"label_smoothing": 0.1, "softcap": 9.0, **ALL_RESULTS}
    plain = library.LigerCrossEntropyLoss(class_weights, **options)(logits(draw) + bias, target)
    fused = library.LigerFusedLinearCrossEntropyLoss(class_weights, **options)(
        weight, x, target, bias
    )
    assert plain.token_accuracy.sum() > 0 and fused.token_accuracy.sum() > 0
    return [*vars(plain).values(), *vars(fused).values()]


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["mean"])
@pytest.mark.parametrize(
    "options",
    [
        {"reduction": "mean", **Z_LOSS},
        {"reduction": "mean", "weighted": True},
        {"reduction": "sum", "weighted": True, **Z_LOSS},
        {"reduction": "none", "weighted": True, **Z_LOSS},
    ],
    ids=["mean", "weighted mean", "sum", "none"],
)
def test_all_results_of_ligers_cross_entropy(libraries, options):
    libraries.assert_split(Sample(LIGER, functools.partial(liger_losses, **options)), workers=3)


def declined(function, reason, library, draw):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = function(library, draw)
    is_sharded = type(logits(draw)) is not torch.Tensor
    if is_sharded and seqsync.torch.rank() == 0:
        assert any(reason in str(warning.message) for warning in caught)
    return results


def unknown_field(library, draw):
    target = labels(draw).clamp(min=0)
    params = library.CCEParams(target, None, None, "mean", None, False, target.shape)
    params.penalty = 0.1
    return library.linear_cross_entropy_apply(*head(draw), params)


@pytest.mark.prerelease
def test_a_mean_with_two_divisors_gathers(libraries):
    losses = functools.partial(liger_losses, weighted=True, **Z_LOSS)
    run = functools.partial(declined, losses, "two divisors")
    assert all(x.is_right and x.gathers for x in libraries.compare(Sample(LIGER, run)))


@pytest.mark.prerelease
def test_an_unknown_option_of_cut_cross_entropy_gathers(libraries):
    run = functools.partial(declined, unknown_field, "params.penalty")
    outcomes = libraries.compare(Sample("cut_cross_entropy.cce", run, needs_half=True))
    assert all(x.is_right and x.gathers for x in outcomes)


def cut_losses(library, draw):
    """The first rank has no labels, unless all rows have one."""
    complete = draw.integers(CLASSES, 2, 6)
    partial = complete.where(torch.arange(6) > 2, -100)
    cases = [
        (partial, "mean", True),
        (partial, "none", True),
        (complete, "sum", True),
        (complete, "none", False),
    ]
    losses = []
    for target, reduction, shift in cases:
        operands = draw.tokens(2, 6, WIDTH), draw.weight(CLASSES, WIDTH, scale=0.2), target
        options = {"reduction": reduction, "shift": shift, "filter_eps": None}
        losses.append(library.linear_cross_entropy(*operands, **options))
    return losses


@pytest.mark.prerelease
def test_cut_cross_entropy_shifts_labels_across_ranks(libraries):
    libraries.assert_split(Sample("cut_cross_entropy", cut_losses, needs_half=True), workers=3)


def huge_mean(library, draw):
    loss = library.LigerCrossEntropyLoss()(logits(draw) * 12_000, labels(draw))
    assert loss.isfinite() and (loss * 4).isinf()
    return loss


@pytest.mark.prerelease
def test_a_mean_in_float16_does_not_overflow(libraries):
    libraries.assert_split(Sample(LIGER, huge_mean, needs_half=True))


class Head(nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.body = nn.Linear(8, 8)
        self.weight = nn.Parameter(torch.randn(CLASSES, 8))
        self.loss = loss

    def forward(self, x, target):
        return self.loss(self.body(x), self.weight, target)


def two_backward_passes_and_no_labels(loss):
    torch.manual_seed(0)
    model, reference = pair(Head(loss))
    x = torch.randn(19, 8)
    target = torch.randint(CLASSES, (19,))
    target[:9] = -100
    losses = model(x, target), reference(x, target)
    assert seqsync.torch.explain(model).split_share == 1
    assert_close(*losses)
    for each in losses:
        each.backward(retain_graph=True)
        each.backward()
    assert_same_gradients(model, reference)

    target = torch.full_like(target, -100)
    torch.testing.assert_close(model(x, target), reference(x, target), equal_nan=True)


def liger_fused(x, weight, target):
    from liger_kernel.transformers import LigerFusedLinearCrossEntropyLoss

    return LigerFusedLinearCrossEntropyLoss()(weight, x, target)


def liger_unfused(x, weight, target):
    from liger_kernel.transformers import LigerCrossEntropyLoss

    return LigerCrossEntropyLoss()(F.linear(x, weight), target)


@pytest.mark.prerelease
@pytest.mark.parametrize("loss", [liger_fused, liger_unfused])
def test_liger_with_a_retained_graph_and_without_labels(libraries, loss):
    libraries.ranks(two_backward_passes_and_no_labels, loss, workers=3, imports=[LIGER])


@pytest.mark.prerelease
@pytest.mark.skipif(not hasattr(F, "linear_cross_entropy"), reason="this PyTorch lacks it")
def test_pytorchs_linear_cross_entropy_with_class_weights(ranks):
    weight = torch.arange(float(CLASSES))
    loss = functools.partial(F.linear_cross_entropy, weight=weight, label_smoothing=0.1)
    ranks(two_backward_passes_and_no_labels, loss, workers=3)
