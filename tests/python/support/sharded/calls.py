"""Runs a function on sharded tensors, as a part of a parallelized model's call."""

import warnings

import torch
from torch import nn

import seqsync.torch
from seqsync.torch._sharded.call import running
from seqsync.torch._sharded.tensor import redistribute


class Host(nn.Module):
    def forward(self, function):
        return function()


def host():
    warnings.filterwarnings("ignore", "a training call")
    return seqsync.torch.parallelize(Host())


def split(x, axes, variant=0):
    """A copy of `x` whose indices along one or two `axes` are dealt unevenly to the ranks."""
    call, sizes = running.call, [x.shape[axis] for axis in axes]
    index, size = torch.arange(torch.Size(sizes).numel()), call.group.size
    ranks = [index * (size + 1) // len(index) % size, index * size // len(index), index % size]
    whole = seqsync.torch._sharded.interop.entry.wrap_whole(call, x)
    return redistribute(
        whole, call, tuple(axes), call.placement(ranks[variant].view(sizes))
    ).clone()
