"""A pickle names nothing private of seqsync, and its model loads as it was."""

import copy
import dataclasses
import functools
import io
import pickle

import pytest
import torch
from support.parity import assert_close, assert_same_gradients
from support.pickles import private_names, reloaded
from support.tiny_models import text, tiny
from support.versions import has
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers.models.qwen2_5_vl import modeling_qwen2_5_vl as qwen

import seqsync.torch
from seqsync.torch import Context, Mask, Speeds, explain, parallelize, pickles, register_rule


def wrappers(model):
    """The functions around each method of each module, from the outermost to the innermost."""

    def layers(method):
        while isinstance(method, functools.partial):
            yield method.func.__name__, getattr(method.args[0], "__name__", None)
            method = method.args[-1]

    return {
        (path, name): list(layers(value))
        for path, module in model.named_modules()
        for name, value in vars(module).items()
        if isinstance(value, functools.partial)
    }


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(8, 8)

    def forward(self, x):
        return self.linear(x).tanh()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.attention = nn.TransformerEncoderLayer(8, 2, 8, dropout=0.0, batch_first=True)
        self.layers = nn.ModuleList([Block(), Block()])

    def forward(self, x):
        return functools.reduce(lambda x, f: f(x), [self.attention, *self.layers], x).sin().mean()


def assert_is_split(model, call=None):
    reference = Net()
    torch.manual_seed(1)
    x = torch.randn(1, 40, 8)
    losses = (call or model)(x), reference(x)
    assert_close(*losses)
    sum(losses).backward()
    assert_same_gradients(model.layers, reference.layers)
    assert explain(model).split_share > 0.9
    model.zero_grad()


class Holder(nn.Module):
    """A model with two roots."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, **batch):
        return self.inner(**batch)


def step_of_decoder(model):
    torch.manual_seed(1)
    model.output = model(**text(1, 40))  # with a stand-in for the cache
    model.output.loss.backward()
    loss = model.output.loss.detach()
    model.output = model.output.past_key_values
    return loss


def transformers_models():
    holder = Holder(tiny("qwen2"))
    for model in *map(tiny, ("llama", "bloom", "mixtral")), holder:
        expected = step_of_decoder(parallelize(model, keep_attention=True))
        model.report = explain(model)
        loaded = reloaded(model)
        assert wrappers(loaded) == wrappers(model)
        assert_close(step_of_decoder(loaded), expected)
        assert explain(loaded).split_share == loaded.report.split_share > 0

    config = qwen.Qwen2_5_VLVisionConfig(depth=1, hidden_size=32, out_hidden_size=32, num_heads=2)
    tower = parallelize(qwen.Qwen2_5_VisionTransformerPretrainedModel(config))
    assert wrappers(reloaded(tower)) == wrappers(tower)
    assert "_as_one_window" in str(wrappers(tower))

    inner = reloaded(holder.inner)
    assert isinstance(inner._seqsync.context.module, Holder)
    step_of_decoder(inner)
    assert explain(inner).split_share > 0


@pytest.mark.thorough
@pytest.mark.slow
def test_transformers_models_get_the_same_wrappers(ranks):
    ranks(transformers_models)


def options_and_rules():
    model = Net()
    register_rule(model.layers[0], "...* -> ...*", in_place=True)
    options = {"placement": "zigzag", "split": "keys", "cp_size": 2, "speeds": Speeds(flops=1e9)}
    assert_is_split(parallelize(model, keep_attention=True, **options))
    model.layers[1].compile(backend="eager")
    file = io.BytesIO()
    torch.save(model, file)
    file.seek(0)
    for loaded in reloaded(model), torch.load(file, weights_only=False), reloaded(reloaded(model)):
        assert wrappers(loaded) == wrappers(model)
        states = [x._seqsync.context.__getstate__() | {"module": None} for x in (loaded, model)]
        assert states[0] == states[1] and states[0]["layers"]
    with loaded.no_sync():
        assert not loaded._seqsync.context.runtime.backward.gradients.enabled
    assert_is_split(loaded)

    assert wrappers(reloaded(model.layers)) == wrappers(model.layers)
    if has("torch", "2.12"):
        tiled = parallelize(Net(), tile_tokens=4)
        assert reloaded(tiled)._seqsync.context.runtime.tile_tokens == 4


@pytest.mark.oldest
def test_options_rules_and_fast_paths_stay(ranks):
    ranks(options_and_rules)


@dataclasses.dataclass
class Caller:
    function: object

    def __call__(self, x):
        return self.function(x)


def references():
    model = parallelize(Net())
    model.layers[0].parent = [model]
    model.layers[0].forward = Caller(model.layers[0].forward)
    model.layers[1].forward = functools.partial(model.layers[1].forward)
    context = model._seqsync.context
    # Pickle completes the objects of a cycle in an order that depends on where it begins.
    assert_is_split(reloaded(model))
    assert_is_split(reloaded(model.layers[0]).parent[0])
    assert_is_split(reloaded(context).module)
    loaded, method = reloaded([model, Caller(model.forward)])
    assert_is_split(loaded, call=method)

    shallow = copy.copy(model)
    assert vars(shallow) == vars(model)
    assert_is_split(reloaded(shallow))

    model.average = copy.deepcopy(model)
    loaded = reloaded(model)
    assert loaded._seqsync.members.isdisjoint(loaded.average.modules())
    assert_is_split(loaded.average)


@pytest.mark.oldest
def test_cycles_kept_methods_and_copies(ranks):
    ranks(references)


class WithVersion(Net):
    def __getstate__(self):
        return 1, dict(vars(self))

    def __setstate__(self, state):
        super().__setstate__(state[1])


class WithPositions(Caller):
    def __call__(self, x):
        return self.function(x + torch.arange(x.shape[1])[:, None] / 40)


def own_arrangements():
    assert_is_split(reloaded(parallelize(WithVersion())))

    model = parallelize(Net())
    model.step = model.forward
    loaded = reloaded(model)
    assert_is_split(loaded, call=loaded.step)

    plain, model = Net(), Net()
    register_rule(model.layers[1], "...* -> ...*", in_place=True)
    for each in plain, model:
        each.layers[1].forward = WithPositions(each.layers[1].forward)
    x = torch.randn(1, 40, 8)
    assert_close(reloaded(parallelize(model))(x), plain(x))


def test_own_states_and_the_order_of_wrappers_stay(ranks):
    ranks(own_arrangements)


def in_ddp():
    wrapped = reloaded(DistributedDataParallel(parallelize(Net())))
    assert_is_split(wrapped.module, call=wrapped)


def test_a_model_in_ddp(launch):
    launch(in_ddp)


def explicit():
    module = nn.Linear(4, 24)
    module.context = Context(module, placement="zigzag")
    with module.context.step(32, Mask.causal()) as step:
        q, k, v = module(step.shard(torch.ones(32, 4))).unflatten(1, (3, 2, 4)).unbind(1)
        loss = step.mean(step.attention(q, k, v, mask=Mask.window(3)))
    loss.backward()
    loaded = reloaded(module)
    assert loaded.context.module is loaded and loaded.context.placement == "zigzag"
    assert loaded.context.runtime.jobs.layers == module.context.runtime.jobs.layers
    assert not loaded.context.runtime.weights.new(dict(loaded.named_parameters()))


def test_a_context(ranks):
    ranks(explicit)


def test_the_classes_and_functions_that_a_model_may_keep():
    for module in seqsync, seqsync.torch:
        for name in module.__all__:
            assert reloaded(getattr(module, name)) is getattr(module, name)
    assert isinstance(reloaded(pickles.UnaskedCache(None)), pickles.UnaskedCache)
    assert isinstance(reloaded(pickles.Withheld()), pickles.Withheld)


def test_a_private_name_is_found():
    for value in seqsync.torch._models.wrap.wrap, seqsync.torch._models.family.Family:
        assert private_names(pickle.dumps(value, protocol=2))
