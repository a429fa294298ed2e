"""The FLOPs that `explain` reports of a whole call, and the calls that counting would change."""

import pytest
import torch
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from seqsync.torch import parallelize, unsplit
from seqsync.torch._models.explain.counts import Counting, can_count

WIDTH = 8


@pytest.mark.parametrize(
    "layer",
    [
        lambda x: nn.Conv1d(6, 4, 3, stride=2, groups=2)(x),
        lambda x: nn.ConvTranspose1d(6, 4, 4, stride=2)(x),
        lambda x: nn.MultiheadAttention(WIDTH, 2)(x, x, x),
        lambda x: nn.MultiheadAttention(WIDTH, 2)(x, x[:2], x[:2]),
        lambda x: torch.bmm(x @ x.mT, mat2=x),
        lambda x: torch.addmm(x[0, 0, :6], x[0], x[1].T),
    ],
)
def test_flops_are_those_that_pytorch_counts(layer):
    x = torch.ones(3, 6, WIDTH)
    with Counting() as ours:
        layer(x)
    with FlopCounterMode(display=False) as theirs:
        layer(x)
    assert ours.counts.flops == theirs.get_total_flops() > 0


def test_only_the_models_own_compiled_code_stops_the_counting():
    torch.compile(torch.sin, backend="eager")
    assert can_count(nn.Sequential(nn.Linear(1, 1)))
    assert not can_count(nn.Sequential(torch.compile(nn.Linear(1, 1), backend="eager")))
    layer = nn.Linear(1, 1)
    layer.forward = torch.compile(layer.forward, backend="eager")
    assert not can_count(nn.Sequential(layer))


def compiled_calls():
    graphs = []

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    class Scaled(nn.Linear):
        def forward(self, x):
            return 2 * super().forward(x)

    double = torch.compile(lambda x: 2 * x, backend=backend, fullgraph=True)

    class Calls(nn.Linear):
        def forward(self, x):
            return double(super().forward(x))

    # A model under torch.compile is never counted, so it is compiled only once.
    model = parallelize(Scaled(WIDTH, WIDTH))
    for _ in range(2):
        with unsplit(model):
            torch.compile(model, backend=backend)(torch.ones(4, WIDTH))
    assert len(graphs) == 1 and not can_count(model)

    # A compiled function shows only in a call.
    model = parallelize(Calls(WIDTH, WIDTH))
    assert can_count(model)
    with unsplit(model):
        model(torch.ones(4, WIDTH))
    assert not can_count(model)


@pytest.mark.prerelease
def test_a_call_shows_whether_it_runs_compiled_code(ranks):
    ranks(compiled_calls, workers=1)


def test_counting_leaves_the_fast_path_of_attention_alone():
    model = nn.MultiheadAttention(WIDTH, 2, batch_first=True).eval()
    assert can_count(model)
    with torch.no_grad():
        assert not can_count(model)
