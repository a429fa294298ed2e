"""The predicted cost of a rank's own call, and the ranks that the daemon chooses for it."""

import json
import re
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from support.groups import seqctl
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

from seqsync.errors import Error
from seqsync.torch import Context, Speeds, parallelize, unsplit
from seqsync.torch._models.call.cost import Cost, CostModel, Inputs
from seqsync.torch._models.explain.counts import Counting, can_count
from seqsync.torch._modes.separate import plan

WIDTH = 8


class Attention(nn.Linear):
    def forward(self, prompt, x):
        x = super().forward(x) + prompt.mean()
        return F.scaled_dot_product_attention(query=x, key=x, value=x)


def call(costs, samples, tokens, prompt=5000):
    """Runs a call whole, and returns what was predicted of it."""
    model = Attention(WIDTH, WIDTH)
    tensors = {"prompt": torch.ones(1, prompt), "x": torch.ones(samples, tokens, WIDTH)}
    inputs = Inputs.of("forward", tensors)
    predicted = costs.predict(inputs, model)
    with costs.counting(inputs, model):
        model(**tensors)
    return predicted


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
    assert ours.counts.dense_flops + ours.counts.attention_flops == theirs.get_total_flops() > 0


def test_new_sizes_are_predicted_from_the_input_that_has_the_tokens():
    costs = CostModel()
    assert call(costs, 1, 4) == Cost()
    for samples, tokens, prompt in (1, 40, 5000), (3, 7, 9000), (2, 100, 2000), (2, 101, 2000):
        cost = call(costs, samples, tokens, prompt)
        elements = samples * tokens * WIDTH
        assert cost.flops == 3 * elements * (2 * WIDTH + 4 * tokens)
        assert cost.exchanged_bytes == 3 * 2 * 4 * elements


def test_a_compiled_model_is_estimated_until_a_split_call_has_been_counted():
    costs = CostModel()
    model = nn.Linear(WIDTH, WIDTH)
    model.compile(backend="eager")
    short, long = (Inputs.of("forward", {"x": torch.ones(1, n, WIDTH)}) for n in (64, 640))
    assert costs.predict(long, model).flops > 10 * costs.predict(short, model).flops > 0
    with costs.counting(long, model):
        assert not torch.overrides.has_torch_function([model.weight])
    costs.add_split(long, SimpleNamespace(flops=Counter(split=700, unsplit=50), bytes_moved=0))
    assert costs.predict(long, model)[:2] == (3 * 700, 3 * 50)


def test_only_the_models_own_compiled_code_stops_the_counting():
    torch.compile(torch.sin, backend="eager")
    costs = CostModel()
    assert call(costs, 1, 40) == Cost()  # and no estimate
    assert call(costs, 1, 40).flops == 3 * 40 * WIDTH * (2 * WIDTH + 4 * 40)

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


def test_blocks_are_cut_off_at_the_last_rank():
    assert plan.subgroups_of(0, 1) == []
    assert plan.subgroups_of(4, 5) == [range(5)]
    assert plan.subgroups_of(4, 6) == [range(6), range(4, 6)]
    assert plan.subgroups_of(3, 6) == [range(6), range(4), range(2, 4)]
    assert plan.order([range(2), range(1, 2), range(3)]) == [2, 0]


def plans():
    runtime = Context(nn.Linear(1, 1)).runtime
    job = runtime.jobs.current
    costs = [Cost(flops=10**12, exchanged_bytes=10**6), *[Cost(1, overhead_ns=10**6)] * 3]
    alone = [range(rank, rank + 1) for rank in range(4)]

    def blocks(costs, **speeds):
        return plan.plan(job, runtime.group, costs, Speeds(1e12, **speeds), torch.device("cpu"))

    with pytest.raises(Error, match="a rate is 0"):
        job.plan_calls(costs, (1, 0, 1))
    assert blocks(costs[:1] * 4) == alone
    assert blocks([*costs[:3], Cost()]) == alone
    assert blocks(costs) == [range(4), *alone[1:]]
    assert blocks(costs, bandwidth=1e5) == [range(2), *alone[1:]]
    runtime.group.transport.barrier()
    name = f"test.{runtime.jobs.name}.0"
    shown = json.loads(seqctl("shards", "--json", name))["calls"]
    assert [(x["first_rank"], x["rank_count"]) for x in shown] == [(0, 2), (1, 1), (2, 1), (3, 1)]
    assert shown[0]["whole_seconds"] == 1
    assert re.search(r"CALL OF +RUNS ON.*\n +0 +0-1 ", seqctl("shards", name))
    runtime.group.transport.barrier()


@pytest.mark.prerelease
def test_all_nodes_plan_the_same_groups_and_seqctl_shows_them(ranks):
    ranks(plans, nodes=2, workers=4)
