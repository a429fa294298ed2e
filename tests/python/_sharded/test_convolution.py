"""Convolutions with random shapes fetch halos, and gather nothing."""

import random

import torch
from parity import assert_close
from torch.nn import functional as F

import seqsync.torch
from _sharded.support import host, split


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


def test_random_convolutions(ranks):
    ranks(convolutions, workers=3)
