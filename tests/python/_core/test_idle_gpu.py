"""A model warns once if its GPU runs out of work in each layer. The mock says when it does."""

import mock_gpu
import pytest
import torch
from support.gpus import warned
from torch import nn
from torch.nn import functional as F

import seqsync.torch
from seqsync.torch._core.gpu.idle_gpu import PROBED_STEPS

pytestmark = pytest.mark.slow

LAYERS = 5
STEPS = PROBED_STEPS[-1] + 2
PROMPT_GPU = mock_gpu.settings(lag=0)  # its events pass before the host asks for them


class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(8, 8)

    def forward(self, x):
        heads = self.qkv(x).unflatten(-1, (2, 4)).transpose(1, 2)
        return x + F.scaled_dot_product_attention(heads, heads, heads).transpose(1, 2).flatten(2)


class Model(nn.Module):
    def __init__(self, is_idle):
        super().__init__()
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))
        self.is_idle = is_idle

    def forward(self, x, step):
        for number, layer in enumerate(self.layers):
            mock_gpu.set_idle(self.is_idle(step, number))
            x = layer(x)
        return x.square().mean()


def train(is_idle, compiles=False):
    """Returns the steps that have warned, and the host's waits for the GPU in each step."""
    model = seqsync.torch.parallelize(Model(is_idle).cuda())
    for layer in model.layers if compiles else ():
        layer.compile(backend="eager")
    x = torch.randn(1, 32, 8).cuda()
    steps = []
    waits = []
    for step in range(1, STEPS + 1):
        with warned() as texts, mock_gpu.counting() as seen:
            model(x, step).backward()
        steps += [step for text in texts if "bound by the host" in text and "torch.compile" in text]
        waits.append(seen["syncs"])
    return steps, waits


def only_a_slow_host_warns():
    steps, waits = train(lambda step, layer: True)
    assert steps == [PROBED_STEPS[-1] + 1]
    assert max(waits[PROBED_STEPS[0] - 1 :]) <= max(waits[1 : PROBED_STEPS[0] - 1]), waits
    for name, is_idle in {
        "a slow data loader": lambda step, layer: layer < 3,
        "a slow start": lambda step, layer: step <= PROBED_STEPS[0],
    }.items():
        steps, _ = train(is_idle)
        assert not steps, name


def compiled_layers():
    steps, _ = train(lambda step, layer: True, compiles=True)
    assert not steps


@pytest.mark.thorough
def test_a_step_that_is_bound_by_the_host_warns_once(gpus):
    gpus(only_a_slow_host_warns, workers=2, env=PROMPT_GPU)


@pytest.mark.prerelease
def test_compiled_layers_get_no_advice_to_compile(gpus):
    gpus(compiled_layers, workers=1, env=PROMPT_GPU)
