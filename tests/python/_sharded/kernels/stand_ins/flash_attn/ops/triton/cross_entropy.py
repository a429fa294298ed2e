"""Stands in for FlashAttention's cross-entropy, whose package cannot be installed without CUDA."""

import torch
from torch.nn import functional as F


class CrossEntropyLoss(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx,
        logits,
        labels,
        precomputed_lse=None,
        smoothing=0.0,
        logit_scale=1.0,
        lse_square_scale=0.0,
        ignore_index=-100,
        inplace_backward=False,
        process_group=None,
    ):
        assert precomputed_lse is None and process_group is None, "the stand-in lacks these"
        assert logits.ndim == 2 and logits.numel()
        with torch.enable_grad():
            leaf = logits.detach().requires_grad_()
            scaled = leaf.float() * logit_scale
            z_losses = lse_square_scale * scaled.logsumexp(-1).square() * (labels != ignore_index)
            options = {"ignore_index": ignore_index, "label_smoothing": smoothing}
            losses = F.cross_entropy(scaled, labels, reduction="none", **options) + z_losses
            (ctx.slopes,) = torch.autograd.grad(losses.sum(), leaf)
        ctx.out = logits.data if inplace_backward else None
        z_losses = z_losses.detach()
        ctx.mark_non_differentiable(z_losses)
        return losses.detach(), z_losses

    @staticmethod
    def backward(ctx, grad, _):
        return torch.mul(ctx.slopes, grad[:, None], out=ctx.out), *[None] * 8


def cross_entropy_loss(
    logits,
    labels,
    precomputed_lse=None,
    label_smoothing=0.0,
    logit_scale=1.0,
    lse_square_scale=0.0,
    ignore_index=-100,
    inplace_backward=False,
    process_group=None,
):
    options = label_smoothing, logit_scale, lse_square_scale, ignore_index, inplace_backward
    return CrossEntropyLoss.apply(logits, labels, precomputed_lse, *options, process_group)
