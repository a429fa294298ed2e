"""Code that seqsync does not intercept: plain tensors, kernels, and writes to masks."""

import copy
import ctypes
import warnings

import pytest
import torch
from support.parity import assert_close, assert_same_gradients
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import seqsync.torch

TOKENS = 64


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.a, self.b, self.conv = nn.Linear(8, 8), nn.Linear(8, 8), nn.Conv2d(8, 8, 3, padding=1)

    def forward(self, program, batch):
        return program(self, batch["x"])


def compare(programs):
    warnings.filterwarnings("ignore", "a training call")
    for program in programs:
        torch.manual_seed(0)
        reference, x = Model(), torch.randn(2, TOKENS, 8)
        model, results = seqsync.torch.parallelize(copy.deepcopy(reference)), []
        for each in (model, reference):
            torch.manual_seed(1)
            results.append(each(program, {"x": x}))
            results[-1].square().mean().backward()
        try:
            assert_close(*results)
            assert_same_gradients(model, reference)
        except AssertionError as error:
            raise AssertionError(program.__name__) from error


def clip(grad):
    return grad.clamp(-1e-4, 1e-4)


class Clip(torch.autograd.Function):
    forward = staticmethod(lambda ctx, x: x.clone())
    backward = staticmethod(lambda ctx, grad: clip(grad))


def hook_on_a_buffer(m, x):
    hidden = torch.zeros(2, TOKENS + 4, 8)
    hidden[:, :TOKENS] = m.a(x)
    hidden.register_hook(clip)
    return m.b(hidden)


def function_after_a_buffer(m, x):
    hidden = torch.zeros(2, TOKENS + 4, 8)
    hidden[:, 4:].copy_(m.a(x))
    return m.b(Clip.apply(2 * hidden))


def hook_on_a_vector(m, x):
    mean = m.a(x).mean((0, 1))
    mean.register_hook(clip)
    return m.b(x) * mean


def function_on_a_weight(m, x):
    return F.linear(m.a(x), Clip.apply(m.b.weight))


def force(m, x):
    x = x.detach().requires_grad_()
    (grad,) = torch.autograd.grad(m.b(m.a(x).tanh()).square().sum(), x, create_graph=True)
    return m.b(m.a(grad).tanh())


def force_on_noise(m, x):
    return force(m, torch.randn(x.shape))


def test_plain_tensors_get_the_gradient_of_one_process(ranks):
    buffers = [hook_on_a_buffer, function_after_a_buffer]
    ranks(compare, [*buffers, hook_on_a_vector, function_on_a_weight, force, force_on_noise])


def two_models():
    torch.manual_seed(0)
    plain, x, grads = (nn.Linear(8, 8), Model()), torch.randn(1, TOKENS, 8), []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for first, second in (plain, [seqsync.torch.parallelize(copy.deepcopy(m)) for m in plain]):
            (residual := first(x)).retain_grad()
            y = second(lambda m, pair: m.b(m.a(pair[0]) + pair[1]), {"x": (x, residual)})
            y.square().mean().backward()
            grads.append(residual.grad)
    assert_close(*grads)
    assert not [each.message for each in caught if "loss" in str(each.message)]


@pytest.mark.prerelease
def test_one_model_feeds_another(ranks):
    ranks(two_models)


def changed_mask(m, x):
    q, mask = m.a(x)[:, None], torch.ones(TOKENS, TOKENS).bool().tril()
    first = F.scaled_dot_product_attention(q, q, q, mask).detach()
    mask.data.copy_(mask.triu(-8))
    return first + F.scaled_dot_product_attention(q, q, q, mask)


def finite_mask(m, x):
    q, mask = m.a(x)[:, None], torch.full((TOKENS, TOKENS), -1e4).triu(1)
    return F.scaled_dot_product_attention(1e3 * q.detach(), 1e3 * q.detach(), q, mask)


@pytest.mark.prerelease
def test_the_present_values_of_a_mask_decide(ranks):
    ranks(compare, [changed_mask, finite_mask])


def channels_last(m, x):
    return F.dropout(m.conv(m.a(x).unflatten(1, (16, 4)).permute(0, 3, 1, 2)))


@pytest.mark.prerelease
def test_dropout_follows_the_memory_format_of_a_convolution(ranks):
    ranks(compare, [channels_last])


class AddInPlace(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, residual):
        total = (x + residual).contiguous()
        ctypes.memmove(residual.contiguous().data_ptr(), total.data_ptr(), total.nbytes)
        return total

    backward = staticmethod(lambda ctx, grad: (grad, grad))


ALIAS = AddInPlace.apply


def kernel(m, x):
    residual = m.a(x)
    return AddInPlace.apply(m.b(x), residual) + residual


def kernel_on_a_view(m, x):
    residual = m.a(x)
    return AddInPlace.apply(m.b(x)[1], residual[1]) + residual


def kernel_by_alias(m, x):
    residual = m.a(x)
    return ALIAS(m.b(x), residual) + residual


@pytest.mark.prerelease
def test_a_write_through_a_pointer_is_kept(ranks):
    ranks(compare, [kernel, kernel_on_a_view, kernel_by_alias])


class StraightThrough(torch.autograd.Function):
    forward = staticmethod(lambda ctx, function, x: function(x, scale=2))
    backward = staticmethod(lambda ctx, grad: (None, grad))


def one_element(m, x):
    last = m.a(x).detach()[:1, -1:, :1]
    return m.b(x) * (float(last) + int(last) + bool(last))


def function_as_argument(m, x):
    return m.b(StraightThrough.apply(lambda y, scale: y * scale, m.a(x)))


def input_becomes_whole(m, x):
    hidden = m.a(x)
    y = checkpoint(lambda z: z.sin(), hidden, use_reentrant=False)
    y = y + checkpoint(lambda z: z[0].sin(), [hidden], use_reentrant=False)
    y = y + checkpoint(lambda z: z.sin(), z=hidden, use_reentrant=False)
    hidden.data_ptr()
    return y


@pytest.mark.prerelease
def test_numbers_functions_and_late_gathers(ranks):
    ranks(compare, [one_element, function_as_argument, input_becomes_whole])
