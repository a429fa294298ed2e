"""Compares attention on sharded operands with that of one process."""

from unittest import mock

import torch
from torch.nn import functional as F

from seqsync.torch._sharded.rules import planned_attention
from support.parity import assert_close
from support.sharded.calls import split

TOKENS = 48
Q, K = torch.arange(TOKENS)[:, None], torch.arange(TOKENS)
RIGHT = K < torch.tensor([TOKENS, 30]).view(2, 1, 1, 1)


def compare(model, mask, axes, queries=TOKENS, **options):
    """Returns whether the call was planned."""
    torch.manual_seed(0)
    leaves = [torch.randn(2, 3, n, 8, requires_grad=True) for n in (queries, TOKENS, TOKENS)]
    weights, results = torch.randn(2, 3, queries, 8), []

    def run(prepare):
        return F.scaled_dot_product_attention(*map(prepare, leaves), mask, **options)

    attention = planned_attention.prepare_self_attention
    with mock.patch.object(planned_attention, "prepare_self_attention", wraps=attention) as step:
        outputs = model(lambda: run(lambda x: split(x, axes, 1))), run(torch.clone)
    wanted = leaves + [mask] * bool(mask is not None and mask.requires_grad)
    results = [(out, *torch.autograd.grad((out * weights).sum(), wanted)) for out in outputs]
    for actual, expected in zip(*results, strict=True):
        assert_close(actual, expected)
    return step.called
