"""What holds for a kernel with either kind of pattern, and for one that gathers."""

import pytest
import torch
from support.parity import assert_close, assert_same_gradients, pair
from torch import nn

import seqsync.torch


def in_order_of(x, grad):
    """Reads the memory of `grad` as if it had the strides of `x`."""
    return grad.as_strided(x.shape, x.stride())


class Sine(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x.sin()

    @staticmethod
    def backward(ctx, grad):
        cosine = ctx.saved_tensors[0].cos()
        return cosine * in_order_of(cosine, grad)


def sine_operator():
    operator = torch.library.custom_op(
        "routes::sine", lambda x: x.sin(), mutates_args=(), schema="(Tensor x) -> Tensor"
    )
    operator.register_autograd(
        Sine.backward, setup_context=lambda ctx, inputs, output: ctx.save_for_backward(*inputs)
    )
    return torch.ops.routes.sine


class Model(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.linear = nn.Linear(8, 8)
        self.body = body

    def forward(self, x):
        return seqsync.torch.whole(self.body(self.linear(x)))


def compare(body):
    torch.manual_seed(0)
    model, reference = pair(Model(body))
    x = torch.randn(2, 20, 8)
    results = model(x), reference(x)
    assert_close(*results)
    for y in results:
        (y * x).sum().backward()
    assert_same_gradients(model, reference)
    return seqsync.torch.explain(model)


def ignored_strides(pattern, is_operator):
    kernel = sine_operator() if is_operator else Sine
    if pattern:
        seqsync.torch.register_rule(kernel, pattern)
    alias = kernel if is_operator else kernel.apply  # from before `parallelize`
    sine = kernel if is_operator else lambda x: kernel.apply(x)
    bodies = [sine, lambda x: sine(x.mT).mT, lambda x: sine(x) * x]
    bodies += [alias, lambda x: alias(x.mT).mT, lambda x: alias(x) * x]
    for body in bodies:
        assert bool(compare(body).kernels) == (pattern is None)


@pytest.mark.parametrize("is_operator", [False, True], ids=["function", "operator"])
@pytest.mark.parametrize("pattern", ["x:... -> ...", "... -> ...", None])
def test_a_gradient_has_the_memory_order_of_its_result(ranks, pattern, is_operator):
    ranks(ignored_strides, pattern, is_operator)


def attend(q, context):
    return (q @ context.mT).softmax(-1) @ context


def gathered_context(pattern):
    kernel = seqsync.torch.register_rule(attend, pattern)
    report = compare(lambda x: kernel(x, x[:, ::4]))
    assert not report.kernels, str(report)
    assert "an operand of attend" in str(report)


@pytest.mark.parametrize("pattern", ["q:*t* context:*** -> *t*", "*t*, *** -> *t*"])
def test_a_split_kernel_with_a_gathered_operand_is_not_said_to_run_whole(ranks, pattern):
    ranks(gathered_context, pattern)
