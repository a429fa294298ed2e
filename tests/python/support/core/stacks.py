"""Stacks of layers with the explicit API, beside their whole copies."""

import contextlib
import copy
import functools

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch import Context, Mask
from support.core.explicit import WIDTH, Block, dense_attention


def checkpointed(function, reentrant):
    if reentrant is None:
        return function
    return functools.partial(checkpoint, function, use_reentrant=reentrant)


class Whole:
    """The calls of a step on causal sequences, in one process."""

    def __init__(self, lengths):
        self.lengths = lengths

    def attention(self, q, k, v, mask=None):
        matrix = torch.block_diag(*(torch.ones(n, n).tril() for n in self.lengths))
        return dense_attention(q, k, v, (matrix.triu(-mask.first) if mask else matrix) > 0)

    shard = staticmethod(torch.clone)
    mean = staticmethod(torch.mean)


class Stack(nn.Module):
    context = None

    def __init__(self, depth=3):
        super().__init__()
        self.blocks = nn.ModuleList(Block() for _ in range(depth))

    def step(self, lengths, placement=None):
        if self.context is None:
            return contextlib.nullcontext(Whole(lengths))
        return self.context.step(lengths, Mask.causal(), placement=placement)

    def forward(self, x, lengths, reentrant=None, placement=None, **options):
        with self.step(lengths, placement) as step:
            y, attend = step.shard(x), functools.partial(step.attention, **options)
            for block in self.blocks:
                y = checkpointed(block, reentrant)(y, attend)
            return step.mean(y.square())


def stacks(depth=3, **options):
    torch.manual_seed(0)
    model = Stack(depth)
    reference, model.context = copy.deepcopy(model), Context(model, **options)
    return model, reference


def rows(*lengths):
    return torch.randn(sum(lengths), WIDTH, requires_grad=True), list(lengths)
