"""Random attention layers and experts on the device transport, against one process."""

import math
import random
from unittest import mock

import torch
from torch import nn

from seqsync.torch import Context, Mask, world_size
from seqsync.torch._transport.communicator import Communicator
from support.parity import assert_same_gradients

HEADS = (4, 4), (6, 2), (12, 4), (3, 1), (7, 7), (1, 1)


def draw_mask(draw, length):
    """A mask, and whether it lets the query `q` see the key `k`."""
    a, b, cut = draw.randint(0, 20), draw.randint(1, 20), draw.randint(1, length)
    middle = (cut + length) // 2
    answers = [n for n in (middle - cut, length - middle) if n]
    return draw.choice(
        [
            (Mask.full(), lambda q, k: k >= 0),
            (Mask.causal(), lambda q, k: k <= q),
            (Mask.window(a), lambda q, k: (q - a <= k) & (k <= q)),
            (Mask.window(a, b), lambda q, k: (q - a <= k) & (k <= q + b)),
            (Mask.blocks(b, a), lambda q, k: (k - a) // b <= ((q - a) // b).clamp(min=-1)),
            (Mask.frames(b), lambda q, k: k // b == q // b),
            (Mask.rectangles([(0, cut, cut - 1, length)]), lambda q, k: (q < cut) & (k >= cut - 1)),
            (
                Mask.shared_prompt(cut, answers),
                lambda q, k: (k <= q) & ((k < cut) | ((k < middle) == (q < middle))),
            ),
        ]
    )


def dense(seen, q, k, v, sinks):
    k, v = (x.repeat_interleave(q.shape[1] // k.shape[1], 1) for x in (k, v))
    logits = (torch.einsum("qhd,khd->hqk", q, k) * q.shape[2] ** -0.5).masked_fill(~seen, -math.inf)
    last = q.new_full(q.shape[1:2], -1e9) if sinks is None else sinks
    weights = torch.cat([logits, last[:, None, None].expand(-1, len(q), 1)], 2).softmax(2)
    return torch.einsum("hqk,khd->qhd", weights[..., :-1], v)


def random_layers(count, device="cpu", dtype=torch.float32, tolerance=1e-5, transport="device"):
    draw, worst = random.Random(world_size()), 0
    contexts = [
        Context(nn.Module(), split=split, transport=transport)
        for split in ("auto", "keys", "heads")
    ]
    for case in range(count):
        lengths = [draw.choice([1, 2, 9, 40, 75]) for _ in range(draw.randint(1, 4))]
        masks, sees = zip(*(draw_mask(draw, length) for length in lengths), strict=True)
        is_cross, (heads, kv_heads) = case % 7 == 6, draw.choice(HEADS)
        keys = [draw.randint(i == 0, 9) for i in range(len(lengths))] if is_cross else lengths
        grids = [torch.meshgrid(*map(torch.arange, x), indexing="ij") for x in zip(lengths, keys)]  # noqa: B905
        own = Mask.window(5) if case % 7 == 3 else None
        sees = [lambda q, k: (q - 5 <= k) & (k <= q)] * 4 if own else sees
        seen = torch.block_diag(*((sees[i](*grid) | is_cross) for i, grid in enumerate(grids)))
        dim, value_dim = draw.choice([(8, 8), (16, 16), (12, 20)])
        shapes = (sum(lengths), heads, dim), *((sum(keys), kv_heads, n) for n in (dim, value_dim))
        exact = [torch.randn(shape).to(dtype).double().requires_grad_() for shape in shapes]
        exact += [torch.randn(heads).to(dtype).double().requires_grad_()] * (case % 4 == 1)
        expected = dense(seen, *[*exact, None][:4])
        weights = torch.randn(expected.shape).to(dtype)
        expected = [expected, *torch.autograd.grad((expected * weights).sum(), exact)]

        q, k, v, *sinks = leaves = [x.detach().to(device, dtype).requires_grad_() for x in exact]
        placement = draw.choice(["auto", "zigzag", "contiguous", "whole"])
        options = {"context_lengths": keys if is_cross else None, "placement": placement}
        with contexts[case % 3].step(lengths, masks, **options) as step:
            sinks = step.replicate(sinks[0]) if sinks else None
            if is_cross:
                out = step.cross_attention(step.shard(q), *map(step.replicate, (k, v)), sinks=sinks)
            else:
                out = step.attention(*map(step.shard, (q, k, v)), mask=own, sinks=sinks)
            out = step.gather(out)
        actual = [out, *torch.autograd.grad((out * weights.to(device)).sum(), leaves)]
        scale = max(float(x.detach().abs().max()) for x in expected)
        for x, y in zip(actual, expected, strict=True):
            worst = max(worst, float((x.cpu().double() - y).detach().abs().max()) / scale)
            assert x.isfinite().all() and worst <= tolerance, (case, lengths, masks, worst)
    assert all(layer.on_device for context in contexts for layer in context.runtime.jobs.layers)
    return worst


class Experts(nn.Module):
    """Each rank's backward pass completes other buckets."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(8, 8) for _ in range(6))
        self.unused = nn.Linear(8, 8)

    def forward(self, x, used, attend):
        for i, layer in enumerate(self.layers):
            x = attend(torch.where(used[:, i, None], layer(x), x) if used[:, i].any() else x)
        return x


def buckets_in_one_order(device="cpu"):
    torch.manual_seed(0)
    reference, x, order = Experts(), torch.randn(40, 8), []
    used = torch.arange(40)[:, None] >= torch.tensor([0, 30, 0, 0, 15, 0])
    start = Communicator.start

    def noting(self, name, *arguments):
        order.append(name)
        return start(self, name, *arguments)

    def whole(y):
        return dense(torch.ones(40, 40, dtype=torch.bool), *[y[:, None]] * 3, None)[:, 0]

    reference(x, used, whole).square().mean().backward()
    model = Experts().to(device)
    model.load_state_dict(reference.state_dict())
    model.unused.requires_grad_(False)
    with mock.patch("seqsync.torch._core.averaging.gradients.BUCKET_BYTES", 200):
        context = Context(model, transport="device", placement="contiguous")
        with context.step(40) as step:
            mine = step.shard(x.to(device)).requires_grad_(), step.shard(used.to(device))
            y = model(*mine, lambda y: step.attention(*[y[:, None]] * 3)[:, 0])
            loss = step.mean(y.square())
        with mock.patch.object(Communicator, "start", noting):
            loss.backward()
    assert_same_gradients(model.cpu(), reference)
    assert "alltoall_base" in order[order.index("allreduce", 1) :], "no bucket overlaps"
