"""A hook is the script's unless a library has installed it, wherever its function comes from."""

import functools
import operator
import warnings

import pytest
import torch
from support.groups import gloo
from support.parity import assert_same_gradients, pair
from support.tiny_models import compare, text, tiny
from support.versions import has
from torch import nn
from transformers.activations import NewGELUActivation

import seqsync
from seqsync.torch._models.call import hooks

LIMIT = 0.003


@functools.wraps(torch.clamp)
def named_like_pytorch(grad):
    return grad.clamp(-LIMIT, LIMIT)


def on_parameters():
    torch.manual_seed(0)
    model, reference = pair(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8)))
    x = torch.randn(1, 64, 8)
    of_gradient = [
        functools.partial(torch.clamp, min=-LIMIT, max=LIMIT),
        functools.partial(nn.functional.normalize, dim=0),
        torch.sign,
        torch.zeros(8, 8).maximum,
        operator.methodcaller("clamp", -LIMIT, LIMIT),
        nn.Hardtanh(-LIMIT, LIMIT),
        nn.Hardtanh(-LIMIT, LIMIT).forward,
        NewGELUActivation(),
        torch.no_grad()(lambda grad: grad.sign()),
        named_like_pytorch,
    ]
    cases = [("register_hook", hook) for hook in of_gradient]
    clip = functools.partial(nn.utils.clip_grad_value_, clip_value=LIMIT)
    cases.append(("register_post_accumulate_grad_hook", clip))
    for method, hook in cases:
        for net in model, reference:
            net.zero_grad()
            with getattr(net[0].weight, method)(hook):
                net(x).square().mean().backward()
        assert_same_gradients(model, reference)


def test_a_function_of_a_library_gets_the_whole_gradient(ranks):
    ranks(on_parameters)


class Recorder(nn.Module):
    def __init__(self):
        super().__init__()
        self.sums = []

    def forward(self, module, args, output):
        self.sums.append(output.sum().item())


def on_modules():
    model, reference = pair(tiny())
    batch = text(2, 40, right=(30, 0))
    actual, expected = Recorder(), Recorder()
    reference.model.layers[1].mlp.register_forward_hook(expected)
    if seqsync.torch.rank() == 0:
        model.model.layers[1].mlp.register_forward_hook(actual)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*computes its padding")
        compare(model, reference, batch, skips=False)
    if seqsync.torch.rank() == 0:
        assert actual.sums == pytest.approx(expected.sums, rel=1e-4)


@pytest.mark.prerelease
def test_a_module_as_a_hook_runs_once_and_sees_the_padding(ranks):
    ranks(on_modules)


def installed_by_libraries(folder):
    import peft

    gloo(folder)
    model = tiny()
    model.enable_input_require_grads()
    nn.utils.spectral_norm(model.model.layers[0].mlp.up_proj)
    model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj"]))
    if has("torch", "2.6"):
        torch.distributed.fsdp.fully_shard(model.base_model.model.model.layers[1])
        torch.distributed.fsdp.fully_shard(model)
    seqsync.torch.parallelize(model)
    model(**text(1, 32), output_hidden_states=True).loss.backward()
    assert hooks.count_hooks(model, with_parameters=True) == {}


@pytest.mark.prerelease
def test_the_hooks_that_libraries_install_cost_nothing(ranks, tmp_path):
    ranks(installed_by_libraries, tmp_path)
