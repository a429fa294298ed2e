"""Attention options, 16-bit types and threads, against dense attention in double precision."""

import functools
import math
import os

import pytest
import torch
from support.parity import error
from support.versions import has
from torch import nn
from torch.nn import functional as F

from seqsync.torch import Context, Mask, world_size
from seqsync.torch._kernels import tiled as _staged
from seqsync.torch._kernels.options import Options

HEADS, KV_HEADS, DIM = 6, 2, 16
LENGTHS, CONTEXTS = [210, 1, 30], [9, 0, 4]
PATHS = ("keys", "heads", "queries", "staged")
SLOPES = torch.linspace(0.01, 0.5, HEADS)
ALL = {"dropout": 0.3, "softcap": 1.5, "sinks": True, "value_dim": 24, "scale": 0.4}
CASES = [
    *({name: value} for name, value in ALL.items()),
    {"alibi_slopes": SLOPES},
    {"value_dim": 5, "dropout": 1.0},
    {"scale": 0.0},
    {"scale": -0.3},
    {**ALL, "alibi_slopes": SLOPES},
    {**ALL, "alibi_slopes": SLOPES, "mask": Mask.window(20, 3)},
    {**ALL, "cross": True},
]


def context_of(path):
    os.environ["SEQSYNC_STAGING"] = str(int(path == "staged"))
    _staged._MASK_SIDE = 64  # so that these short sequences are cut as long ones are
    return Context(nn.Module(), placement="zigzag", split="auto" if path == "staged" else path)


def dense(q, k, v, sinks=None, *, cross=False, mask=None, scale=DIM**-0.5, **options):
    queries, keys = torch.arange(len(q)), torch.arange(len(k))
    sequence = torch.repeat_interleave(torch.tensor(LENGTHS))
    seen = sequence[:, None] == (
        torch.repeat_interleave(torch.tensor(CONTEXTS if cross else LENGTHS))
    )
    offset = keys - queries[:, None]
    if not cross:
        seen &= (offset >= -mask.first) & (offset <= mask.second) if mask else offset <= 0
    k, v = (x.repeat_interleave(HEADS // KV_HEADS, 1) for x in (k, v))
    logits = torch.einsum("qhd,khd->hqk", q, k) * scale
    if softcap := options.get("softcap"):
        logits = softcap * torch.tanh(logits / softcap)
    if "alibi_slopes" in options:
        logits = logits - options["alibi_slopes"][:, None, None] * offset.abs()
    sinks = q.new_full((HEADS,), -math.inf) if sinks is None else sinks
    logits = logits.masked_fill(~seen, -math.inf)
    weights = torch.cat([logits, sinks[:, None, None].expand(-1, len(q), 1)], 2).softmax(2)
    seed = int(torch.randint(1 << 62, ()))
    keep = Options(scale, options.get("dropout", 0), seed).keep(HEADS, queries, keys)
    return torch.einsum("hqk,khd->qhd", weights[..., :-1] * keep, v)


def split(context, lengths, q, k, v, sinks=None, *, cross=False, **options):
    contexts = CONTEXTS if cross else None
    with context.step(lengths, Mask.causal(), context_lengths=contexts) as step:
        attend, take = (
            (step.cross_attention, step.replicate) if cross else (step.attention, step.shard)
        )
        sinks = None if sinks is None else step.replicate(sinks)
        return step.gather(attend(step.shard(q), take(k), take(v), sinks=sinks, **options))


def both_passes(attention, inputs, grad, **options):
    """The output, and the gradient of each input."""
    torch.manual_seed(1)  # for dropout
    inputs = [x.detach().requires_grad_() for x in inputs]
    out = attention(*inputs, **options)
    return [out.detach(), *torch.autograd.grad(out, inputs, grad.to(out.dtype))]


def draw(lengths, sinks=False, value_dim=DIM, **options):
    """The inputs, the output's gradient and the other options. Values are exact in every type."""
    queries, keys = sum(lengths), sum(CONTEXTS if options.get("cross") else lengths)
    shapes = [(queries, HEADS, DIM), (keys, KV_HEADS, DIM), (keys, KV_HEADS, value_dim)]
    shapes += [(HEADS,)] * sinks + [(queries, HEADS, value_dim)]
    generator = torch.Generator().manual_seed(0)
    *inputs, grad = (torch.randn(s, generator=generator).bfloat16().half().float() for s in shapes)
    return inputs, grad, options


def options_on_every_path():
    cases = [draw(LENGTHS, **case) for case in CASES]
    exact = [both_passes(dense, [x.double() for x in xs], grad, **o) for xs, grad, o in cases]
    for path in PATHS:
        context = context_of(path)

        def attention(*inputs, context=context, **options):
            return split(context, LENGTHS, *inputs, **options)

        for (inputs, grad, options), expected in zip(cases, exact, strict=True):
            combined = len(inputs) == 4 and "dropout" in options
            for dtype in (torch.float32, torch.bfloat16, torch.float16)[: 3 if combined else 1]:
                results = both_passes(attention, [x.to(dtype) for x in inputs], grad, **options)
                for actual, right in zip(results, expected, strict=True):
                    assert actual.dtype == dtype
                    limit = max(1e-5, 2 * torch.finfo(dtype).eps)
                    assert error(actual.double(), right) <= limit, (path, dtype, options)
        context.close()


@pytest.mark.parametrize(
    "nodes, workers",
    [(1, 1), pytest.param(2, 3, marks=[pytest.mark.oldest, pytest.mark.prerelease])],
)
def test_options_on_every_path(ranks, nodes, workers):
    ranks(options_on_every_path, nodes=nodes, workers=workers)


def test_dropout_keeps_its_share_and_depends_on_the_seed():
    index = torch.arange(200)
    first, second = (Options(1, 0.3, seed).keep(4, index, index) for seed in (1, 2))
    assert (first == 0).float().mean() == pytest.approx(0.3, abs=0.01)
    assert first.mean() == pytest.approx(1, abs=0.01)
    assert (first * second).mean() == pytest.approx(1, abs=0.02)  # independent


def sdpa(*qkv):
    q, k, v = (x.transpose(0, 1).unsqueeze(0) for x in qkv)
    if has("torch", "2.5"):
        out = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
    else:
        k, v = (x.repeat_interleave(HEADS // KV_HEADS, 1) for x in (k, v))
        out = F.scaled_dot_product_attention(q, k, v, is_causal=True)
    return out[0].transpose(0, 1)


def in_16_bits(context, dtype, *qkv):
    """Shards and gathers in float32, so that only attention rounds."""
    with context.step(len(qkv[0]), Mask.causal()) as step:
        return step.gather(step.attention(*(step.shard(x).to(dtype) for x in qkv)).float())


def error_ratios(tokens=512):
    """For each path and type, the largest error of o, dq, dk and dv over that of PyTorch."""
    inputs, grad, _ = draw([tokens])
    exact, ratios = both_passes(sdpa, [x.double() for x in inputs], grad), {}
    rounded = {dtype: [x.to(dtype) for x in inputs] for dtype in (torch.bfloat16, torch.float16)}
    theirs = {dtype: both_passes(sdpa, xs, grad) for dtype, xs in rounded.items()}
    for path in PATHS:
        context = context_of(path)
        for dtype in rounded:
            # A shard's gradient is world_size times its share. This gives it PyTorch's values.
            attention = functools.partial(in_16_bits, context, dtype)
            out, *grads = both_passes(attention, inputs, grad / world_size())
            ours = [out, *(x * world_size() for x in grads)]
            assert all(x.isfinite().all() for x in ours)  # max() overlooks NaN
            ratios[f"{path} {dtype}"] = max(
                float(torch.dist(a.double(), right) / torch.dist(b.double(), right))
                for a, b, right in zip(ours, theirs[dtype], exact, strict=True)
            )
        context.close()
    return ratios


@pytest.mark.parametrize(
    "nodes, workers", [(1, 1), (2, 3), pytest.param(3, 8, marks=pytest.mark.prerelease)]
)
@pytest.mark.slow
def test_16_bit_error_is_near_that_of_pytorch(ranks, nodes, workers):
    ratios = ranks(error_ratios, nodes=nodes, workers=workers)[0]
    print(
        f"error over PyTorch's on {workers} ranks:", *(f"{k} {x:.2f};" for k, x in ratios.items())
    )
    assert max(ratios.values()) <= 1.25, ratios


def threads():
    inputs, grad, options = draw([1200], **ALL, alibi_slopes=SLOPES)
    for path in PATHS[:3]:
        context, results = context_of(path), []
        for count in (1, 2):
            torch.set_num_threads(count)
            results.append(
                both_passes(lambda *x, c=context: split(c, 1200, *x, **options), inputs, grad)
            )
        assert all(map(torch.equal, *results))
        context.close()


@pytest.mark.prerelease
def test_two_threads_give_the_bits_of_one(ranks):
    ranks(threads, nodes=2, workers=2)
