"""The assumed costs of real models, and the turns that the daemon chooses with them."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from seqsync.torch import Context
from seqsync.torch._models.call.cost import AssumedTransformer
from seqsync.torch._split.prediction.planner import cost_of_turn

ATTENTION = [(4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096)]
LAYER = [*ATTENTION, (14336, 4096), (14336, 4096), (4096, 14336)]
LORA = [shape for rows, columns in LAYER for shape in ((8, columns), (rows, 8))]

# Each model has the rates of its device.
LLAMA_8B = AssumedTransformer(8_030_000_000, 4096), (3e14, 5e10, 2e11)
TINY_WAN = AssumedTransformer(2_720_000, 256), (1e11, 1e9, 5e9)  # of tests/bench/turns


def weights(shapes):
    return nn.ParameterList(torch.empty(shape, device="meta") for shape in shapes)


@pytest.mark.parametrize(
    ("shapes", "width"),
    [
        pytest.param([*LAYER, *LORA], 4096, id="LoRA"),
        pytest.param([*ATTENTION, (8, 28672, 4096), (8, 4096, 14336)], 4096, id="fused experts"),
        pytest.param([*ATTENTION, *[(768, 4096)] * 64], 4096, id="narrow experts"),
        pytest.param([(512, 80, 3), (512, 512, 3), (512, 1, 31)], 512, id="convolutions"),
        pytest.param([(1024, 256), (256, 1024)], 256, id="MLP"),
        pytest.param([(), (7,), (0, 5)], 1, id="no matrix"),
    ],
)
def test_the_width_of_a_model(shapes, width):
    assert AssumedTransformer.like(weights(shapes)).width == width


def test_packed_weights_count_with_their_real_shapes():
    packed = weights((rows * columns // 2, 1) for rows, columns in LAYER)
    for p, shape in zip(packed, LAYER, strict=True):
        p.quant_state = SimpleNamespace(shape=shape)
    assert AssumedTransformer.like(packed) == AssumedTransformer.like(weights(LAYER))


def plans():
    runtime = Context(nn.Linear(1, 1)).runtime

    def ranks_of(model, tokens, fit=True, size=4, operators=0):
        transformer, rates = model
        costs = [cost_of_turn(transformer, count, 1, 16 * count, operators) for count in tokens]
        calls = runtime.jobs.current.plan_turns(costs, rates, size, [fit] * 4, 0, 2)
        return [len(ranks) for ranks in calls]

    assert ranks_of(LLAMA_8B, [4096, 500, 500, 500]) == [1, 1, 1, 1]
    assert ranks_of(LLAMA_8B, [16384, 500, 500, 500]) == [4, 1, 1, 1]
    assert ranks_of(LLAMA_8B, [16384, 500, 500, 500], operators=20_000) == [1, 1, 1, 1]
    assert ranks_of(LLAMA_8B, [32768] * 4) == [1, 1, 1, 1]
    assert ranks_of(LLAMA_8B, [10240] * 4, fit=False) == [2, 2, 2, 2]
    assert ranks_of(TINY_WAN, [256, 768] * 2, size=2) == [1, 1] * 2
    assert ranks_of(TINY_WAN, [256, 2560] * 2, size=2) == [1, 2] * 2
    assert ranks_of(TINY_WAN, [3328, 3328] * 2, size=2) == [1, 1] * 2
    runtime.group.transport.barrier()


def test_a_call_gets_a_turn_only_if_that_pays(ranks):
    ranks(plans, workers=4)
