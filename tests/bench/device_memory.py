"""The memory of attention on one rank of a large job, whose other ranks do not exist.

The schedule and both passes are the real ones, on the CPU. The plan is written here, and a stand-in
for the transport delivers zeros.
"""

import weakref
from collections import Counter
from unittest import mock

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from seqsync.torch import Speeds
from seqsync.torch._core.attention.device import DeviceAttention, DeviceSite
from seqsync.torch._core.attention.head_exchange import HeadExchanges
from seqsync.torch._kernels.options import Options
from seqsync.torch._plan.schedule import Plan, Schedule
from seqsync.torch._plan.segments import FAR
from seqsync.torch._plan.shapes import Layer

LAYER = Layer(40, 40, 128, 128, torch.bfloat16, on_device=True)  # as in a video model of 14B
NODE_RANKS = 8
RANK_TOKENS = 4


class Peak(TorchDispatchMode):
    """The most bytes of the noted tensors that are alive at once. As a mode, it notes all."""

    def __init__(self):
        super().__init__()
        self.alive = weakref.WeakKeyDictionary()
        self.bytes = 0

    def note(self, *values):
        for x in filter(torch.is_tensor, values):
            self.alive[x.untyped_storage()] = x.untyped_storage().nbytes()
        self.bytes = max(self.bytes, sum(self.alive.values()))

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        self.note(*tree_leaves(result))
        return result


def full_attention(ranks, tokens=RANK_TOKENS):
    """The plan of one sequence, with so many `tokens` on each rank."""
    first = torch.arange(ranks) * tokens
    q, k = torch.cartesian_prod(first, first).t()
    far = torch.full_like(q, FAR)
    tiles = torch.stack([q, q + tokens, k, k + tokens, -far, far, q // tokens], 1)
    chunks = torch.stack([first // tokens, first, torch.full_like(first, tokens)], 1)
    nodes = [rank // NODE_RANKS for rank in range(ranks)]
    return Plan(chunks, nodes, tiles, None, 0)


def peak_bytes(ranks):
    """Of rank 0 in both passes. "K/V" are the send and receive buffers, also of their gradients."""
    buffers = Peak()

    class Site(DeviceSite):
        def start_heads(self, name, x, send, receive):
            result = x.new_zeros(sum(receive), *x.shape[1:])
            return lambda held=x: result  # the transport holds the send buffer as long

        def start_round(self, name, x, send, receive):
            wait = self.start_heads(name, x, send, receive)
            buffers.note(x, wait())
            return wait

    schedule = Schedule(full_attention(ranks), LAYER, Speeds(), 0, False)
    site = Site(
        mock.Mock(kernel_backwards=[]),
        LAYER,
        None,
        schedule,
        HeadExchanges.of(schedule),
        Options(1.0),
        Counter(),
        Counter(),
    )
    qkv = torch.randn(3, RANK_TOKENS, LAYER.heads, LAYER.dim, dtype=LAYER.dtype, requires_grad=True)
    with Peak() as everything:
        DeviceAttention.apply(*qkv, None, site, None).sum().backward()
    return {"K/V": buffers.bytes, "all tensors of a layer": everything.bytes}
