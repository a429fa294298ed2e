"""Samples of fused losses."""

from __future__ import annotations

from types import ModuleType

import torch
from torch import Tensor

from seqsync.torch._samples.sample import Draw, sample

ROWS = 9
WIDTH = 32
CLASSES = 16
_REDUCTIONS = "mean", "none"


def _rows(draw: Draw) -> int:
    """Each rank needs a row, and Triton's interpreter is slow."""
    return ROWS if draw.device.type == "cpu" else 128 * ROWS


def labels(draw: Draw) -> Tensor:
    """The first third is ignored, so that the ranks have different numbers of labels, or none."""
    values = draw.integers(CLASSES, _rows(draw))
    values[: len(values) // 3] = -100
    return values


def logits(draw: Draw) -> Tensor:
    return draw.tokens(_rows(draw), CLASSES, axis=0)


def head(draw: Draw) -> tuple[Tensor, Tensor]:
    """Returns hidden states, and the weight that turns them into logits."""
    return draw.tokens(_rows(draw), WIDTH, axis=0), draw.weight(CLASSES, WIDTH, scale=0.2)


@sample("liger_kernel.ops.cross_entropy")
def liger_cross_entropy(library: ModuleType, draw: Draw) -> object:
    loss = library.LigerCrossEntropyFunction.apply
    return [loss(logits(draw), labels(draw), None, -100, 0.01, 0.1, x) for x in _REDUCTIONS]


@sample("liger_kernel.transformers.fused_linear_cross_entropy")
def liger_linear_cross_entropy(library: ModuleType, draw: Draw) -> object:
    x, weight = head(draw)
    losses = [library.LigerFusedLinearCrossEntropyLoss(reduction=each) for each in _REDUCTIONS]
    return [loss(weight, x, labels(draw)) for loss in losses]


@sample("liger_kernel.ops.kl_div")
def liger_kl_divergence(library: ModuleType, draw: Draw) -> object:
    student = logits(draw).log_softmax(-1)
    teacher = logits(draw).detach().softmax(-1)
    loss = library.LigerKLDivLossFunction.apply
    return loss(student, teacher, "batchmean"), loss(student, teacher, "none")


@sample("liger_kernel.transformers.jsd")
def liger_jsd(library: ModuleType, draw: Draw) -> object:
    student = logits(draw).log_softmax(-1)
    teacher = logits(draw).detach().log_softmax(-1)
    return library.LigerJSD()(student, teacher, labels(draw))


@sample("liger_kernel.ops.fused_linear_jsd")
def liger_linear_jsd(library: ModuleType, draw: Draw) -> object:
    teacher = [x.detach() for x in head(draw)]
    return library.LigerFusedLinearJSDFunction.apply(*head(draw), *teacher, labels(draw))


@sample("liger_kernel.ops.fused_linear_kl_div")
def liger_linear_kl_divergence(library: ModuleType, draw: Draw) -> object:
    teacher = logits(draw).detach().softmax(-1)
    return library.LigerFusedLinearKLDivFunction.apply(*head(draw), teacher, labels(draw))


@sample("fla.modules.fused_cross_entropy", "fla_cross_entropy")
@sample("flash_attn.ops.triton.cross_entropy", "flash_cross_entropy")
def unreduced_cross_entropy(library: ModuleType, draw: Draw) -> object:
    options = {"label_smoothing": 0.1, "lse_square_scale": 0.01, "inplace_backward": True}
    return library.cross_entropy_loss(logits(draw), labels(draw), **options)


@sample("trl.kernels.logprob_entropy")
def trl_log_probabilities(library: ModuleType, draw: Draw) -> object:
    target = labels(draw)
    loss = library.selective_log_softmax_and_entropy
    return loss(logits(draw), target.clamp(min=0), 0.7, target >= 0)


@sample("fla.modules.fused_linear_cross_entropy")
def fla_linear_cross_entropy(library: ModuleType, draw: Draw) -> object:
    x, weight = head(draw)
    return library.FusedLinearCrossEntropyLoss()(x, labels(draw), weight, draw.weight(CLASSES))


@sample("torch.nn.modules.linear_cross_entropy")  # older versions lack this module
def torch_linear_cross_entropy(library: ModuleType, draw: Draw) -> object:
    loss = torch.nn.functional.linear_cross_entropy
    chunked = torch.nn.LinearCrossEntropyOptions()
    return [loss(*head(draw), labels(draw), reduction=x, options=chunked) for x in _REDUCTIONS]


@sample("cut_cross_entropy", needs_half=True)
def cut_cross_entropy(library: ModuleType, draw: Draw) -> object:
    # Its filter drops small gradients by blocks of rows, and shards have other blocks.
    return library.linear_cross_entropy(*head(draw), labels(draw), shift=True, filter_eps=None)
