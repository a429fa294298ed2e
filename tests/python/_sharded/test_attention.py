"""Mask tensors that are recognized go to the planned exchange, and all others are exact too."""

import itertools
from unittest import mock

import pytest
import torch
from support.parity import assert_close
from support.sharded.attention import RIGHT, TOKENS, K, Q, compare
from support.sharded.calls import host, split
from support.versions import has
from torch.nn import functional as F

from seqsync.torch import Mask
from seqsync.torch._sharded import moves
from seqsync.torch._sharded.attention import masks
from seqsync.torch._sharded.rules import planned_attention, sdpa

DOCUMENTS = torch.tensor([0] * 20 + [1] + [2] * 27)


def planned_masks():
    """Each with the masks of its sequences, if they are no rectangles."""
    same = DOCUMENTS[:, None] == DOCUMENTS
    yield K <= Q, [Mask.causal()] * 2
    yield (K <= Q) & (Q - K < 7), [Mask.window(6)] * 2
    yield (Q - K).abs() <= 5, [Mask.window(5, 5)] * 2
    yield same & (K <= Q), [Mask.causal()] * 6
    yield Q // 8 == K // 8, [Mask.full()] * 12
    yield K // 8 <= Q // 8, [Mask.blocks(8, 8)] * 2
    yield (K < 9) | (K <= Q), [Mask.blocks(1, 9)] * 2
    yield RIGHT, None
    yield RIGHT & (K <= Q), None
    yield (K % 9 != 4).expand(2, 3, 1, -1), None
    yield torch.where(RIGHT, 0, -torch.inf), None
    yield torch.where(K <= Q, 0, torch.finfo().min), [Mask.causal()] * 2
    if has("torch", "2.5"):
        yield RIGHT.flip(-1) & (K <= Q), [Mask.causal()] * 2


def other_masks():
    yield torch.randn(1, 3, TOKENS, TOKENS, requires_grad=True)
    yield -0.1 * (Q - K).abs()
    yield (Q - K) % 3 == 0
    yield (Q - K).abs() <= torch.tensor([2, 3, 4]).view(3, 1, 1)  # one for each head
    yield torch.where(RIGHT.flip(-1) & (K <= Q), 0, -2e4)  # padded queries see all keys


def test_masks_are_recognized():
    for mask, expected in planned_masks():
        found = masks.sequences(masks.keys_of_tensor(mask, TOKENS), torch.ones(2, TOKENS).bool())
        assert found.masks == expected if expected else any(each.areas for each in found.masks)


def all_masks():
    model = host()
    for axes in ((2,), (0, 2)):
        assert all(compare(model, mask, axes) for mask, _ in planned_masks())
        assert not any(compare(model, mask, axes) for mask in other_masks())
    for causal, axes in itertools.product((False, True), ((0,), (1,), (2,), (3,))):
        assert compare(model, None, axes, is_causal=causal, scale=0.2) == (axes == (2,))
        assert not compare(model, None, axes, queries=31, is_causal=causal)


@pytest.mark.parametrize(
    "workers",
    [pytest.param(2, marks=pytest.mark.oldest), pytest.param(5, marks=pytest.mark.prerelease)],
)
def test_attention_with_every_mask(ranks, workers):
    ranks(all_masks, workers=workers)


def large_masks():
    """A rank's kernel gets only its rows of a mask that it converts, if that outweighs K and V."""
    torch.manual_seed(0)
    frames = torch.arange(8).repeat_interleave(16)
    forcing = (frames[:, None] == frames) | (frames < frames[:, None] % 4)
    bias = torch.randn(128, 128, requires_grad=True)
    by_heads, by_queries = (1, 1, 128), (1, 2, 64)

    def from_indexer(q):
        chosen = (q[:, :1] @ q[:, :1].mT).topk(9).indices
        return torch.zeros(1, 1, 128, 128, dtype=torch.bool).scatter(-1, chosen, True)

    cases = [  # samples, the width of a head, the mask, autocast, and the kernel's queries
        (1, 4, lambda _: forcing, False, by_queries),
        (2, 4, lambda _: forcing, False, (2, 2, 64)),
        (1, 32, lambda _: forcing, False, by_heads),
        (1, 4, lambda _: bias, False, by_heads),
        (1, 4, lambda _: bias, True, by_queries),
        (1, 4, from_indexer, False, by_queries),
        (1, 4, lambda q: bias * q[:, :1, :, :1], False, by_queries),
    ]
    model = host()
    for samples, width, mask_of, autocast, expected_queries in cases:
        leaves = [torch.randn(samples, 2, 128, width, requires_grad=True) for _ in range(3)]

        def run(prepare, leaves=leaves, mask_of=mask_of, autocast=autocast):
            q, k, v = map(prepare, leaves)
            mask = mask_of(q)
            with torch.autocast("cpu", enabled=autocast):
                return F.scaled_dot_product_attention(q, k, v, mask)

        with mock.patch.object(sdpa, "_run_local", wraps=sdpa._run_local) as kernel:
            outputs = model(lambda: run(lambda x: split(x, (2,), 1))), run(torch.clone)  # noqa: B023
        assert kernel.call_args.args[2].shape[:3] == expected_queries
        wanted = leaves + [bias] * mask_of(leaves[0]).requires_grad
        results = [(out, *torch.autograd.grad(out.square().sum(), wanted)) for out in outputs]
        for actual, expected in zip(*results, strict=True):
            assert_close(actual, expected, 2e-2 if autocast else 1e-5)


def test_a_large_mask_is_split_by_queries(ranks):
    ranks(large_masks)


def short_context():
    model = host()
    torch.manual_seed(0)
    leaves = [torch.randn(1, 3, n, 8, requires_grad=True) for n in (400, 18, 18)]
    with mock.patch.object(moves, "convert", wraps=moves.convert) as convert:

        def run():
            out = F.scaled_dot_product_attention(*(split(x, (2,), 1) for x in leaves))
            assert convert.call_count == 1
            return out

        outputs = model(run), F.scaled_dot_product_attention(*leaves)
    results = [(out, *torch.autograd.grad(out.square().sum(), leaves)) for out in outputs]
    for actual, expected in zip(*results, strict=True):
        assert_close(actual, expected)


@pytest.mark.prerelease
def test_cross_attention_gathers_keys_and_values_together(ranks):
    ranks(short_context, workers=2)


def layers_that_differ():
    """Only equal layers share what the first of them has prepared."""
    torch.manual_seed(0)
    x = torch.randn(1, 4, TOKENS, 8)
    calls = [{}, {}, {"scale": 0.1}, {"is_causal": True}, {}, {"scale": 0.1}]

    def run(x):
        results = [F.scaled_dot_product_attention(x, x, x, **options) for options in calls]
        results.append(F.scaled_dot_product_attention(*[x[:, :2]] * 3))
        with torch.autocast("cpu"):
            results.append(F.scaled_dot_product_attention(x, x, x))
        return results

    prepare = planned_attention.prepare_self_attention
    with mock.patch.object(planned_attention, "prepare_self_attention", wraps=prepare) as prepared:
        actual = host()(lambda: run(split(x, (2,), 1)))
    assert prepared.call_count == 5
    for found, expected in zip(actual, run(x), strict=True):
        assert_close(found, expected, 1e-5 if expected.dtype == torch.float32 else 2e-2)


@pytest.mark.prerelease
def test_attention_is_prepared_once_for_each_kind_of_layer(ranks):
    ranks(layers_that_differ)
