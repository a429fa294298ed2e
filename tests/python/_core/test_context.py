"""The explicit API against the same computation on whole tensors."""

import copy
import gc
import re
from pathlib import Path

import pytest
import torch
from support.core.explicit import WIDTH, Block, dense_attention
from support.parity import assert_close, assert_same_gradients, gradient
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from seqsync.torch import Context, Mask


def masks(n):
    """Each mask with the matrix that it stands for."""
    q, k = torch.arange(n)[:, None], torch.arange(n)
    half = (n + 1) // 2
    answers = [min(4, n - first) for first in range(half, n, 4)]
    same_answer = (k - half) // 4 == (q - half) // 4
    return {
        "full": (Mask.full(), (q >= 0) & (k >= 0)),
        "causal": (Mask.causal(), k <= q),
        "window": (Mask.window(5, 2), (q - 5 <= k) & (k <= q + 2)),
        "blocks": (Mask.blocks(4, 3), ((k - 3) // 4).clamp(-1) <= ((q - 3) // 4).clamp(-1)),
        "frames": (Mask.frames(6), k // 6 == q // 6),
        "rectangles": (Mask.rectangles([(0, half, 0, n)]), (q < half) & (k >= 0)),
        "shared_prompt": (Mask.shared_prompt(half, answers), (k <= q) & ((k < half) | same_answer)),
    }


def attention_with_every_mask(split):
    torch.manual_seed(0)
    model = nn.ModuleList([Block(), Block()])
    reference, context = copy.deepcopy(model), Context(model, split=split)
    for lengths in ([1], [2, 1], [90, 7, 200]):
        for kind in masks(1):
            x = torch.randn(sum(lengths), WIDTH, requires_grad=True)
            with context.step(lengths, [masks(n)[kind][0] for n in lengths], batch=x) as step:
                y = model[0](step.shard(x), step.attention)
                y = model[1](y, lambda *qkv: step.attention(*qkv, mask=Mask.window(5, 2)))
                whole, loss = step.gather(y), step.mean(y.square())
            (loss + whole.mean()).backward()
            dx, x.grad, y = x.grad, None, x
            for block, name in zip(reference, (kind, "window"), strict=True):
                matrix = torch.block_diag(*(masks(n)[name][1] for n in lengths))
                y = block(y, lambda *qkv, matrix=matrix: dense_attention(*qkv, matrix))
            (y.square().mean() + y.mean()).backward()
            assert_close(whole, y)
            assert_close(dx, x.grad)
            assert_same_gradients(model, reference)
            model.zero_grad()
            reference.zero_grad()


@pytest.mark.parametrize(
    "nodes, workers, split, staging",
    [
        (1, 1, "auto", 0),
        pytest.param(2, 3, "heads", 0, marks=pytest.mark.oldest),
        pytest.param(3, 5, "queries", 0, marks=pytest.mark.prerelease),
        (2, 3, "auto", 1),
    ],
)
def test_attention_with_every_mask(ranks, nodes, workers, split, staging):
    env = {"SEQSYNC_STAGING": str(staging)}
    ranks(attention_with_every_mask, split, nodes=nodes, workers=workers, env=env)


class Video(nn.Module):
    """Every kind of layer of the explicit API."""

    def __init__(self):
        super().__init__()
        self.spatial, self.temporal, self.cross = Block(), Block(), Block()
        self.conv = nn.Conv1d(WIDTH, WIDTH, 7)
        self.position = nn.Embedding(64, WIDTH)

    def convolve(self, rows):
        return self.conv(rows.T).T

    def forward(self, step, x, caption):
        x = step.shard(x) + self.position(step.positions) + step.sequence_ids[:, None]
        x = self.spatial(x, step.attention)
        x = step.to_spatial(self.temporal(step.to_temporal(x), step.temporal_attention))
        _, k, v = self.cross.heads(step.replicate(caption))
        x = self.cross(x, lambda q, *_: step.cross_attention(q, k, v))
        return step.gather(step.convolve(self.convolve, x, 4, 2))

    def whole(self, sequence, x, caption, frame):
        token = torch.arange(len(x))
        x = x + self.position(token) + sequence
        x = self.spatial(
            x, lambda *qkv: dense_attention(*qkv, token // frame == token[:, None] // frame)
        )
        x = self.temporal(
            x, lambda *qkv: dense_attention(*qkv, token % frame == token[:, None] % frame)
        )
        _, k, v = self.cross.heads(caption)
        x = self.cross(x, lambda q, *_: dense_attention(q, k, v, None))
        return self.convolve(F.pad(x, (0, 0, 4, 2)))


def video_layers():
    torch.manual_seed(0)
    model = Video()
    reference, context = copy.deepcopy(model), Context(model)
    for lengths, frames, captions in (
        ([60, 21], [12, 7], [5, 2]),
        ([2], [1], [3]),
        ([60, 4], [6, 4], [1, 9]),
    ):
        x = torch.randn(sum(lengths), WIDTH, requires_grad=True)
        caption = torch.randn(sum(captions), WIDTH, requires_grad=True)
        with context.step(lengths, [*map(Mask.frames, frames)], context_lengths=captions) as step:
            y = model(step, x, caption)
            y.square().mean().backward()
        grads, x.grad, caption.grad = (x.grad, caption.grad), None, None
        parts = zip(x.split(lengths), caption.split(captions), frames, strict=True)
        expected = torch.cat([reference.whole(i, *part) for i, part in enumerate(parts)])
        expected.square().mean().backward()
        assert_close(y, expected)
        assert_close(grads[0], x.grad)
        assert_close(grads[1], caption.grad)
        assert_same_gradients(model, reference)


@pytest.mark.prerelease
@pytest.mark.parametrize("staging", [pytest.param(0, marks=pytest.mark.oldest), 1])
def test_cross_attention_halo_and_temporal_switch(ranks, staging):
    ranks(video_layers, nodes=2, workers=3, env={"SEQSYNC_STAGING": str(staging)})


def changing_graphs():
    """Layers that appear after the first step, a shared block, and both kinds of checkpointing."""
    torch.manual_seed(0)
    block = Block()
    reference, context = copy.deepcopy(block), Context(block)
    x, (mask, matrix) = torch.randn(300, WIDTH, requires_grad=True), masks(300)["blocks"]
    for repeats, reentrant in ((1, None), (7, None), (3, True), (3, False)):
        with context.step(300, mask) as step:
            y, expected = step.shard(x), x
            for _ in range(repeats):
                if reentrant is None:
                    y = block(y, step.attention)
                else:
                    y = checkpoint(block, y, step.attention, use_reentrant=reentrant)
                expected = reference(expected, lambda *qkv: dense_attention(*qkv, matrix))
            step.mean(y.square()).backward()
            assert (
                step.state.layer_calls.total() == repeats
            )  # recomputation takes no more shared memory
        expected.square().mean().backward()
        assert_same_gradients(block, reference)
    with context.step(300, mask) as step:
        loss = step.sum(block(step.shard(x), step.attention))
        (grad,) = torch.autograd.grad(loss, block.qkv.weight)
    expected = reference(x, lambda *qkv: dense_attention(*qkv, matrix)).sum()
    assert_close(grad, torch.autograd.grad(expected, reference.qkv.weight)[0])


@pytest.mark.prerelease
@pytest.mark.oldest
def test_graph_may_change_between_steps(ranks):
    ranks(changing_graphs, nodes=2, workers=3)


def overlapping_buckets():
    from seqsync.torch._core.averaging import gradients as _gradients

    _gradients.BUCKET_BYTES = 256
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))
    context, sent = Context(model), []
    with context.step(20) as step:
        x = model[0](step.shard(torch.randn(20, WIDTH)))
        x.register_hook(lambda _: sent.extend(context.runtime.backward.gradients._sent))
        step.sum(model[1:](x)).backward()
    assert len(sent) >= 2


@pytest.mark.prerelease
def test_buckets_leave_during_the_backward_pass(ranks):
    ranks(overlapping_buckets)


def misuse():
    rank, block = seqsync.torch.rank(), Block()
    context, x = Context(block), torch.randn(9, WIDTH)
    with pytest.raises(seqsync.Error, match="ranks 0 and 1 differ in x .* same whole batch"):
        context.step(9, batch={"x": x + rank})
    with pytest.raises(seqsync.Error, match="BATCH_MISMATCH"):
        context.step(9 + rank)
    with pytest.raises(seqsync.Error, match="have 8 tokens, but sequence 0 has 9"):
        context.step(9, Mask.shared_prompt(3, [2, 3]))
    for wrong in ("causal", Mask.causal, torch.ones(9, 9) > 0):
        with pytest.raises(seqsync.Error, match=f"mask is a {type(wrong).__name__}; pass a Mask"):
            context.step(9, wrong)
    with pytest.raises(seqsync.Error, match=r"lengths is \[9, 0\]"):
        context.step([9, 0])
    with pytest.raises(seqsync.Error, match="batch's 8 tokens"), context.step(8) as step:
        step.shard(x)
    with pytest.raises(seqsync.Error, match="started from a shard"), context.step(9) as step:
        block(step.shard(x), step.attention).sum().backward()
    with context.step(9) as step:
        loss = block.qkv(step.shard(x)).mean()
    with pytest.raises(seqsync.Error, match="started from a shard"):
        loss.backward()
    with pytest.raises(seqsync.UnsupportedError, match="float64"), context.step(9) as step:
        step.attention(*(x.double() for x in block.heads(step.shard(x))))
    with pytest.raises((ValueError, seqsync.Error), match="bad sample"), context.step(9) as step:
        if rank == 1:
            raise ValueError("bad sample")
        step.gather(step.shard(x))
    for options, message in (
        ({"dropout": 1.5}, "dropout is 1.5; it must be 0 to 1"),
        ({"mask": torch.ones(9, 9)}, "mask is a Tensor"),
        ({"softcap": 0}, "softcap is 0; it must be"),
        ({"softcap": 1e20}, "softcap is 1e\\+20"),
        ({"sinks": torch.zeros(3)}, r"sinks has shape \(3,\); it must be \(4,\)"),
        ({"alibi_slopes": torch.ones(4, requires_grad=True)}, "get no gradient"),
    ):
        with context.step(9) as step, pytest.raises(seqsync.Error, match=message):
            step.attention(*block.heads(step.shard(x)), **options)
    with context.step(9) as step:
        y = block(step.shard(x), step.attention)
        loss = step.sum(y)
    (grad,) = torch.autograd.grad(loss, block.qkv.weight, create_graph=True)
    with pytest.raises(seqsync.UnsupportedError, match="no second derivative"):
        torch.autograd.grad(grad.square().sum(), block.qkv.weight)
    loss.backward()
    with pytest.raises(seqsync.Error, match="step has ended"):
        step.attention(*block.heads(y))
    context.close()
    del context, step
    gc.collect()
    for tensor in (y.detach(), block.qkv.weight.grad):  # they own their memory
        assert tensor.mul_(2).isfinite().all()


@pytest.mark.oldest
def test_misuse_raises_and_the_context_recovers(ranks):
    ranks(misuse)


def guide():
    text = (Path(__file__).parents[3] / "docs" / "parallelize/explicit-api.md").read_text()
    (code,) = (
        block for block in re.findall(r"```python\n(.*?)```", text, re.S) if "class" in block
    )
    torch.manual_seed(0)
    exec(code, names := {})
    return names["loss"].item(), gradient(names["model"]).tolist()


@pytest.mark.prerelease
def test_the_guide_gives_the_same_loss_and_gradients_on_one_and_three_ranks(ranks):
    for three, one in zip(ranks(guide, workers=3)[0], ranks(guide, workers=1)[0], strict=True):
        assert_close(torch.tensor(three), torch.tensor(one))
