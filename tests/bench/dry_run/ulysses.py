"""A plain Ulysses. Q, K and V share one all-to-all, and the output takes another."""

import torch
import torch.distributed as dist

_group = None  # the ranks that share a batch


def form_groups(size):
    """Each group of `size` ranks is a replica with a batch of its own."""
    global _group
    if size < dist.get_world_size():
        _group, _ = dist.new_subgroups(size)


class AllToAll(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        x = x.contiguous()
        dist.all_to_all_single(result := torch.empty_like(x), x, group=_group)
        return result

    @staticmethod
    def backward(ctx, grad):
        return AllToAll.apply(grad)


class Gather(torch.autograd.Function):
    """Of [1, tokens, width]. All ranks then compute the same loss."""

    @staticmethod
    def forward(ctx, x):
        whole = x.new_empty(dist.get_world_size(_group) * x.shape[1], x.shape[2])
        dist.all_gather_single(whole, x[0].contiguous(), group=_group)
        return whole[None]

    @staticmethod
    def backward(ctx, grad):
        return shard(grad) * dist.get_world_size(_group)


def shard(x):
    return x.chunk(dist.get_world_size(_group), 1)[dist.get_rank(_group)]


def attention(kernel, q, k, v):
    """All tensors are [tokens, heads, width]. Ranks share K/V heads if there are too few."""
    ranks = dist.get_world_size(_group)
    if k.shape[1] < ranks:
        k, v = (x.repeat_interleave(ranks // x.shape[1], 1) for x in (k, v))
    by_rank = [x.unflatten(1, (ranks, -1)).transpose(0, 1) for x in (q, k, v)]
    own_heads = AllToAll.apply(torch.cat(by_rank, 2)).flatten(0, 1)
    out = kernel(*own_heads.split([x.shape[2] for x in by_rank], 1))
    return AllToAll.apply(out.unflatten(0, (ranks, -1))).transpose(0, 1).flatten(1, 2)
