"""Compiles a layer, and checks what its split call gathers."""

import torch
from torch import nn

import seqsync.torch
from support.parity import assert_close, assert_same_gradients, pair

WIDTH = 16


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Linear(WIDTH, WIDTH)
        self.weight = nn.Parameter(torch.randn(WIDTH, WIDTH) / 4)

    def forward(self, x, block):
        return block(self.embedding(x), self.weight)


def compare(block, lengths=(24,), grad=True, **options):
    """Asserts that the compiled `block(x, weight)` is right, and returns the last report."""
    torch.manual_seed(0)
    model, reference = pair(Model())
    compiled = torch.compile(block, **{"backend": "eager", "fullgraph": True} | options)
    for length in lengths:
        x = torch.randn(1, length, WIDTH)
        outputs = []
        for module, function in (reference, block), (model, compiled):
            torch.manual_seed(length)
            with torch.set_grad_enabled(grad):
                outputs.append(module(x, function))
            if grad:
                (outputs[-1] * x).sum().backward()
        report = seqsync.torch.explain(model)
        assert_close(seqsync.torch.whole(outputs[1]), outputs[0])
        if grad:
            assert_same_gradients(model, reference)
    return report


def gathered(report):
    return {x.operator for x in report.gathers} - {"the output"}


def uncompiled(report):
    return [line.partition(",")[0] for graph in report.compiled for line in graph.between]


def assert_split(block, between, **options):
    report = compare(block, **options)
    assert not gathered(report), str(report)
    assert report.compiled and uncompiled(report) == between, str(report)


def assert_gathers(block, operator, **options):
    report = compare(block, **options)
    assert gathered(report) == {operator}, str(report)
