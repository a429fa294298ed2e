"""Convolutions with random shapes fetch halos, and gather nothing."""

import random

import pytest
import torch
from support.parity import assert_close
from support.sharded.calls import host, split
from torch.nn import functional as F

import seqsync.torch


def convolutions():
    model, r = host(), random.Random(0)
    torch.manual_seed(0)
    for _ in range(60):
        n, stride, dilation = r.randint(1, 2), r.randint(1, 3), r.randint(1, 2)
        options = {"stride": stride, "dilation": dilation, "padding": r.randint(0, 4), "groups": 2}
        name, taps, variant = f"conv{n}d", r.randint(1, 5), r.randrange(3)
        if r.random() < 0.4:
            name, options["output_padding"] = f"conv_transpose{n}d", r.randrange(stride)
        elif stride == 1 and r.random() < 0.5:
            options["padding"] = "same"
        shapes = (2, 4, r.randint(24, 90), 11)[: n + 2], (4, 2, taps, 3)[: n + 2], (4,)
        leaves = [torch.randn(shape, dtype=torch.float64, requires_grad=True) for shape in shapes]

        def run(x, name=name, leaves=leaves, options=options):
            return getattr(F, name)(x, *leaves[1:], **options)

        outputs = model(lambda: run(split(leaves[0], (2,), variant))), run(leaves[0])  # noqa: B023
        assert [x.operator for x in seqsync.torch.explain(model).gathers] == ["the output"]
        results = [(y, *torch.autograd.grad(y.sin().sum(), leaves)) for y in outputs]
        for actual, expected in zip(*results, strict=True):
            assert_close(actual, expected, 1e-12)


@pytest.mark.thorough
def test_random_convolutions(ranks):
    ranks(convolutions, workers=3)


def saved_inputs():
    model = host()
    torch.manual_seed(0)
    x = torch.randn(1, 4, 600, dtype=torch.float64, requires_grad=True)
    weight = torch.randn(4, 4, 3, dtype=torch.float64, requires_grad=True)
    saved = {}

    def pack(tensor):
        saved[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    def run(x):
        with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
            return F.conv1d(x.tanh(), weight, padding=1).mul_(2)

    def second_derivatives(y):
        first = torch.autograd.grad(y.sin().sum(), [x, weight], create_graph=True)
        return torch.autograd.grad(sum(grad.square().sum() for grad in first), [x, weight])

    y = model(lambda: run(split(x, (2,), 1)))
    assert x.nbytes / 2 <= sum(saved.values()) < 1.1 * x.nbytes / 2
    for actual, expected in zip(second_derivatives(y), second_derivatives(run(x)), strict=True):
        assert_close(actual, expected, 1e-12)

    single = weight.detach().float().requires_grad_()
    for dtype in torch.float32, torch.bfloat16:
        convolve = torch.autocast("cpu")(lambda x: F.conv1d(x.to(dtype), single))  # noqa: B023
        outputs = model(lambda: convolve(split(x, (2,), 1))), convolve(x)  # noqa: B023
        actual, expected = (torch.autograd.grad(y.sum(), single)[0] for y in outputs)
        assert_close(actual, expected, 2e-2)


@pytest.mark.prerelease
def test_backward_needs_no_second_copy_of_the_input(ranks):
    ranks(saved_inputs, workers=2)
