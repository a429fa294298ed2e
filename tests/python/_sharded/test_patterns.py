"""Patterns that name the arguments of a kernel, in `register_rule` and the table of kernels."""

import math
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn
from torch.nn import functional as F

import seqsync.torch
from seqsync.errors import SeqsyncWarning, UnsupportedError
from seqsync.torch import explain, rank, register_rule, whole

TOKENS = 24
ATTENTION = "q:bTh* k:b*h* gain:h/bh -> bTh* bh | causal dropout_p mode=plain"
seen = []


def attention(q, k, gain, causal=True, dropout_p=0.0, mode="plain", roll=None):
    assert type(q) is torch.Tensor and q.numel() and k.numel()
    seen.append((q.shape[2], k.shape[2]))
    k = k.repeat_interleave(q.shape[2] // k.shape[2], 2).transpose(1, 2)
    out = F.scaled_dot_product_attention(q.transpose(1, 2), k, k, None, dropout_p, causal)
    out = out.transpose(1, 2) * gain.view(-1, 1)
    if roll is not None or mode != "plain":
        out = out.roll(1, 2)
    return out, out.sum((1, 3))


class Layer(nn.Module):
    def __init__(self, kernel, heads, kv_heads):
        super().__init__()
        torch.manual_seed(0)
        self.kernel = kernel
        self.q = nn.Linear(4, heads * 4)
        self.k = nn.Linear(4, kv_heads * 4)
        self.gain = nn.Parameter(torch.rand(heads))

    def forward(self, x, **options):
        q = self.q(x).unflatten(2, (-1, 4))
        k = self.k(x).unflatten(2, (-1, 4))
        out, state = self.kernel(q, k, gain=self.gain, **options)
        return (out + q).square().mean() + state.square().mean()


def gathers(layer, **options):
    model, reference = pair(layer)
    x = torch.randn(1, TOKENS, 4)
    losses = [m(x, **options) for m in (reference, model)]
    for loss in losses:
        loss.backward()
    assert_close(*losses)
    assert_same_gradients(model, reference)
    return [each.operator for each in explain(model).gathers]


def head_counts(size):
    kernel = register_rule(attention, ATTENTION)
    counts = (12, 12), (12, 4), (12, 3), (12, 1), (5, 5), (4, 2), (6, 2), (2, 2), (2, 1)
    for heads, kv_heads in counts:
        assert gathers(Layer(kernel, heads, kv_heads)) == []
        assert seen[-1][0] <= math.ceil(heads / size)
    gathers(Layer(kernel, 24, 2))
    assert seen[-1] == {3: (8, 2), 4: (6, 1)}[size], "K/V are repeated no more than needed"


@pytest.mark.oldest
@pytest.mark.parametrize("size", [3, pytest.param(4, marks=pytest.mark.prerelease)])
def test_each_rank_gets_its_share_of_any_number_of_heads(ranks, size):
    ranks(head_counts, size, workers=size)


def misfits():
    kernel = register_rule(attention, ATTENTION)
    for options, reason in [
        ({"roll": 0}, "does not know the argument roll"),
        ({"roll": torch.ones(2)}, "does not know the tensor roll"),
        ({"mode": "rolled"}, "does not know the argument mode='rolled'"),
    ]:
        with pytest.warns(SeqsyncWarning, match=f"attention at .* whole sequence.*{reason}"):
            assert "attention" in gathers(Layer(kernel, 4, 2), **options)
    for old, new, reason in [
        ("causal", "", "the argument causal=True"),  # a default that the pattern has never seen
        ("h/bh", "bh", "gain has 1 axes, but its rule expects 'bh'"),
    ]:
        with pytest.warns(SeqsyncWarning, match=reason):
            gathers(Layer(register_rule(attention, ATTENTION.replace(old, new)), 4, 2))
    with pytest.warns(SeqsyncWarning, match="too short to split"):
        gathers(Layer(kernel, 1, 1))
    for text in "q:bTh*", "q:b2 -> b", "q:b k -> b", "q:b -> b | a b-c":
        with pytest.raises(seqsync.Error, match="of the form 'x:"):
            register_rule(attention, text)
    with pytest.raises(UnsupportedError, match="result 1 of attention does not fit"):
        gathers(Layer(register_rule(attention, ATTENTION.replace(" bh |", " |")), 4, 2))


@pytest.mark.prerelease
def test_a_call_outside_its_pattern_gathers_and_says_why(ranks):
    ranks(misfits)


def dropout_and_memory_order():
    def noisy(x, dropout_p):
        assert x.stride(1) == 1, "the channels are last in memory, as in one process"
        return F.dropout(torch.ones_like(x), dropout_p)

    class Model(nn.Linear):
        def forward(self, x):
            y = kernel(super().forward(x).mT, 0.5)
            assert y.mT.is_contiguous()
            return y

    kernel = register_rule(noisy, "x:bcT -> bcT | dropout_p")
    mask = whole(seqsync.torch.parallelize(Model(4, 8))(torch.ones(1, TOKENS, 4)))
    assert not torch.equal(*mask.chunk(2, 1))


@pytest.mark.prerelease
def test_parts_keep_their_memory_order_and_draw_their_own_masks(ranks):
    ranks(dropout_and_memory_order)


def l2_norm_in(module, axis):
    """A model whose kernel has the name and arguments of one in flash-linear-attention."""

    class L2NormFunction(torch.autograd.Function):
        __module__ = module
        __qualname__ = "L2NormFunction"

        @staticmethod
        def forward(ctx, x):
            norm = x.norm(dim=axis, keepdim=True)
            ctx.save_for_backward(x / norm, norm)
            return x / norm

        @staticmethod
        def backward(ctx, grad):
            y, norm = ctx.saved_tensors
            return (grad - y * (grad * y).sum(axis, keepdim=True)) / norm

    class Model(nn.Linear):
        def forward(self, x):
            return (L2NormFunction.apply(super().forward(x)) * x).mean()

    torch.manual_seed(0)
    return Model(4, 4)


def namesakes():
    for module in "l2norm", "flamingo.l2norm", "face.l2norm":
        assert gathers(l2_norm_in(module, axis=1)) == ["L2NormFunction"]
    for package in "fla", "third_party.fla", "_fla_cuda_1a2b3c4", "9f3c1a2b4d5e6f70":
        assert gathers(l2_norm_in(f"{package}.modules.l2norm", axis=2)) == []


@pytest.mark.prerelease
def test_a_function_that_only_has_the_name_of_a_kernel_does_not_get_its_rule(ranks):
    ranks(namesakes)


class Scaled(nn.Linear):
    def __init__(self, scale):
        super().__init__(4, 4)
        self.scale = scale

    def forward(self, x):
        y = super().forward(x)
        return (y * self.scale(y.detach(), self.bias.detach())).square().mean()


def only_keywords():
    def scale(x: torch.Tensor, gain: torch.Tensor) -> torch.Tensor:
        return x * gain

    operator = torch.library.custom_op("patterns::scale", scale, mutates_args=())
    register_rule(torch.ops.patterns.scale, "...*, * -> ...*")
    rules = "...*, * -> ...*", "x:...* gain:* -> ...*", scale
    for kernel in operator, *(register_rule(scale, rule) for rule in rules):
        assert not gathers(Scaled(lambda x, gain, kernel=kernel: kernel(x=x, gain=gain)))

    for rule in "...*, * -> ...*", "...* -> ...*", lambda a, b: a * b:
        kernel = register_rule(scale, rule)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert gathers(Scaled(lambda x, gain, kernel=kernel: kernel(gain=gain, x=x)))
        assert rank() or any("on the whole sequence" in str(x.message) for x in caught)


@pytest.mark.prerelease
def test_a_call_with_only_keywords_gets_its_rule_or_warns(ranks):
    ranks(only_keywords)
