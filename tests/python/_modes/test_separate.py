"""`per_rank_batches="separate"`, against a copy of the model that computes only its own calls.

Most tests choose the plan themselves, since splitting a tiny model never pays.
"""

import contextlib
import copy
import dataclasses
import gc
import importlib
import itertools
import os
import pickle
import random
import threading
import types
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from support.groups import gloo
from support.models.diffusion import attention_of_pytorch_2_4 as attention_of_pytorch_2_4
from support.models.diffusion import wan
from support.models.separate_batches import (
    BOTH,
    FIRST,
    SECOND,
    Encoder,
    average,
    compare,
    conformer,
    force,
    separate,
    train,
)
from support.parity import assert_close, error, gradient
from support.tiny_models import text, tiny
from support.versions import has
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from seqsync.errors import Error, UnsupportedError
from seqsync.torch import Speeds, explain, parallelize, rank, world_size
from seqsync.torch._modes.separate import plan, subgroups
from seqsync.torch._modes.separate.state import LentState


def draw_plan(rng):
    size = world_size()
    return [rng.choice([range(r, r + 1), *plan.subgroups_of(r, size)]) for r in range(size)]


def draw(low, high):
    return int(torch.randint(low, high + 1, ()))


def call_wan(net):
    x = torch.randn(draw(1, 2), 4, draw(1, 6), 2 * draw(2, 5), 2 * draw(2, 5), requires_grad=True)
    words = torch.randn(len(x), draw(1, 20), 16)
    return x, net(x, torch.randint(1000, (len(x),)), encoder_hidden_states=words).sample


def call_conformer(net):
    x = torch.randn(draw(1, 3), draw(150, 900))
    return x, net(x).last_hidden_state


def call_encoder(net):
    x = torch.randn(draw(1, 3), draw(1, 90), 16, requires_grad=True)
    return x, net(x)


MODELS = {
    "wan": (lambda: wan()[0], call_wan),
    "speech": (conformer, call_conformer),
    "transformer": (Encoder, call_encoder),
}


def drawn_steps(folder, name, steps):
    gloo(folder)
    build, call = MODELS[name]
    size = dist.get_world_size()
    model, reference = separate(build, transport="device" if size in (2, 5) else "daemon")
    options = {"find_unused_parameters": True, "broadcast_buffers": False}
    reference = DistributedDataParallel(reference, **options)
    if size % 2 == 0:
        model = DistributedDataParallel(model, **options)

    def step(net):
        x, y = call(net)
        (y * torch.randn(y.shape)).mean().backward()
        return [y, x.grad] if x.requires_grad else [y]

    rng = random.Random(f"{name} {size}")
    compare(model, reference, step)
    for _ in range(steps):
        planned = draw_plan(rng)
        force(planned)
        compare(model, reference, step)
        assert explain(model).split_calls == sum(len(x) > 1 and rank() in x for x in planned)


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "name, workers", [("wan", 2), ("wan", 5), ("speech", 2), ("speech", 3), ("transformer", 4)]
)
def test_drawn_shapes_and_plans_give_the_gradient_of_ddp(ranks, tmp_path, name, workers):
    MODELS[name][0]()  # its imports, once for all ranks
    ranks(drawn_steps, tmp_path, name, 4, workers=workers, nodes=1 + workers // 4)


@pytest.mark.prerelease
def test_nested_blocks(ranks, tmp_path):
    ranks(drawn_steps, tmp_path, "transformer", 2, workers=3)


def planned_by_daemon(folder, compiles):
    gloo(folder)
    model, reference = separate(Encoder, speeds=Speeds(flops=1e3))
    if compiles:  # whole calls are not counted then
        model.layers[0].linear1.compile(backend="eager")
    for lengths, split_calls in [((64, 64), 0), ((20, 400), 1), ((64, 64), 0)]:

        def step(net, lengths=lengths):
            y = net(torch.randn(1, lengths[rank()], 16))
            y.backward(torch.randn(y.shape))
            return [y]

        compare(model, reference, step)
        assert min(explain(model).split_calls, 1) == split_calls


@pytest.mark.prerelease
@pytest.mark.parametrize("compiles", [False, True])
def test_the_daemon_splits_only_unequal_calls(ranks, tmp_path, compiles):
    ranks(planned_by_daemon, tmp_path, compiles)


class AddsLoss(torch.autograd.Function):
    """The gradient of `loss` does not depend on the one that arrives."""

    @staticmethod
    def forward(ctx, x, loss):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return grad, torch.tensor(100.0)


@dataclasses.dataclass
class Condition:
    shift: torch.Tensor
    gain: float


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv1d(4, 8, 3, bias=False)
        self.norm = nn.BatchNorm1d(8)
        self.heads = nn.ModuleList(nn.Linear(8, 4) for _ in range(3))
        self.scale = 1.0
        self.lengths = []

    def layer(self, x):
        return (self.norm(self.conv(x)) * self.scale).tanh()

    def forward(self, x, conditions):
        self.lengths.append(x.shape[-1])
        x = checkpoint(self.layer, x, use_reentrant=False).mT * random.random()
        x = x * conditions[0].gain + conditions[0].shift
        self.penalty = x.square()
        x = AddsLoss.apply(x, x.square().mean())
        return [torch.distributions.Normal(head(x), 1.0) for head in self.heads]


def state_and_structure(folder):
    gloo(folder)
    model, reference = separate(Stateful)

    def step(net):
        net.scale = random.random()
        shift = torch.randn(8, requires_grad=True)
        outputs = net(torch.randn(2, 4, draw(30, 90)), [Condition(shift, 1.0 + rank())])
        y = outputs[rank()].rsample()  # no rank uses the last head
        (y.square().sum() + net.penalty.sum()).backward()
        return y, shift.grad, net.penalty, torch.tensor(net.lengths)

    compare(model, reference, step)
    for planned in (FIRST, BOTH, SECOND):
        force(planned)
        compare(model, reference, step)
        assert explain(model).split_calls


def test_a_call_has_the_state_of_its_owner(ranks, tmp_path):
    ranks(state_and_structure, tmp_path)


class Processor:
    """Like an attention processor of diffusers, it is callable and no module."""

    def __init__(self, store):
        self.store = store

    def __call__(self, layer, x):
        x = (layer(x) * self.gains[0] + self.shift).tanh()
        self.store.latest = x
        return x


class Processed(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(16, 16) for _ in range(2))
        store = types.SimpleNamespace()
        self.processors = [Processor(store) for _ in self.layers]
        self.history = ([], "lengths")
        self.tokens = np.zeros(1)

    def forward(self, x):
        self.history[0].append(x.shape[1])
        self.tokens += x.shape[1]
        for processor, layer in zip(self.processors, self.layers, strict=True):
            x = checkpoint(processor, layer, x, use_reentrant=False)
        self.summary = types.SimpleNamespace(mean=x.mean())
        return x


def state_in_objects(folder):
    gloo(folder)
    model, reference = separate(Processed)
    log = print if rank() == 0 else None
    model.log = log

    def step(net):
        for processor in net.processors:
            processor.gains = np.random.rand(1)
            processor.shift = torch.randn(16)
        y = net(torch.randn(2, draw(40, 90), 16))
        stored = net.processors[0].store.latest
        (y.square().sum() + stored.sum()).backward()
        return y, stored, torch.tensor(net.history[0]), torch.tensor(net.tokens)

    compare(model, reference, step)
    for planned in (FIRST, BOTH, SECOND):
        force(planned)
        compare(model, reference, step)
        assert explain(model).split_calls
        assert model.log is log

    force(BOTH)
    for _ in range(3):
        compare(model, reference, step)
    gc.collect()
    assert sum(type(x) is LentState for x in gc.get_objects()) <= 2  # those of the latest step

    model.writer = types.SimpleNamespace(lines=[]) if rank() == 0 else None
    with mock.patch("seqsync.torch._modes.separate.state.warn") as warn:
        compare(model, reference, step)
    assert "different kinds of object in writer" in warn.call_args.args[0]


@pytest.mark.prerelease
def test_a_call_has_the_state_in_the_plain_objects_of_its_owner(ranks, tmp_path):
    ranks(state_in_objects, tmp_path)


def attributes_with_graphs(folder):
    """The older weight norm, which vocoders use, leaves each weight in an attribute."""
    gloo(folder)
    model, reference = separate(lambda: nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16)))
    for net in (model, reference):
        nn.utils.weight_norm(net[0])
    model = DistributedDataParallel(model)
    force(BOTH)
    for _ in range(5):
        compare(model, reference, train)
    gc.collect()
    # The weight comes from this rank's latest call, which follows those of lower ranks.
    assert sum(type(x) is LentState for x in gc.get_objects()) == 1 + rank()


@pytest.mark.prerelease
def test_an_attribute_keeps_no_graphs_of_earlier_steps(ranks, tmp_path):
    ranks(attributes_with_graphs, tmp_path)


def compiled_layers(folder):
    gloo(folder)
    model, reference = separate(Encoder)
    for layer in model.layers:
        layer.compile(backend="eager")
    for planned in (FIRST, FIRST, BOTH):
        force(planned)
        compare(model, reference, train)
    assert explain(model).split_calls == 2


@pytest.mark.prerelease
def test_compiled_layers(ranks, tmp_path):
    ranks(compiled_layers, tmp_path)


def accumulate(net):
    with getattr(net, "no_sync", contextlib.nullcontext)():
        first = train(net)
    return *first, *train(net)


def two_calls(net):
    return train(lambda x: net(net(x)[:, 5:]))


def input_gradient_first(net):
    x = torch.randn(1, draw(30, 60), 16, requires_grad=True)
    loss = (net(x) * torch.randn(x.shape)).sum()
    grads = torch.autograd.grad(loss, x, retain_graph=True)
    loss.backward()
    return grads


def after_evaluation(net):
    net(torch.randn(1, 40, 16))  # it has no backward pass
    with torch.no_grad():
        outputs = [net(torch.randn(1, 40, 16)) for _ in range(3 * rank())]
    return *outputs, *train(net)


def training_loops(folder):
    gloo(folder)
    for reentrant, has_ddp in [(True, False), (False, False), (False, True)]:
        model, reference = separate(lambda r=reentrant: Encoder(r))
        steps = [accumulate]
        if has_ddp:
            model = DistributedDataParallel(model)
        else:
            steps += [two_calls] if reentrant else [input_gradient_first, after_evaluation]
        for planned, step in itertools.product((SECOND, BOTH), steps):
            force(planned)
            compare(model, reference, step)
            assert explain(model).split_calls

    model = pickle.loads(pickle.dumps(copy.deepcopy(model.module)))
    compare(model, reference, accumulate)
    assert explain(model).split_calls == 2

    force(FIRST)
    for net in (model, reference):
        for layer in net.layers:  # rounding would switch single ReLUs, and their whole gradient
            layer.activation = nn.functional.gelu
        net.zero_grad()
        torch.manual_seed(rank())
        train(torch.autocast("cpu", torch.bfloat16)(net.__call__))
    average(reference)
    assert explain(model).split_calls == 1
    assert error(gradient(model), gradient(reference)) < 1e-2


@pytest.mark.prerelease
def test_checkpoints_accumulation_evaluation_pickles_and_autocast(ranks, tmp_path):
    ranks(training_loops, tmp_path)


def language_model(folder):
    gloo(folder)
    model, reference = separate(tiny)

    def step(net):
        loss = net(**text(2, 60 + 30 * rank(), right=(0, 20))).loss
        loss.backward()
        return [loss]

    for planned in (FIRST, SECOND, BOTH):
        force(planned)
        compare(model, reference, step)
    assert explain(model).split_share > 0.9


@pytest.mark.prerelease
def test_a_language_model_returns_the_loss_of_its_own_rank(ranks, tmp_path):
    ranks(language_model, tmp_path)


class Appends(Encoder):
    def forward(self, x, cache=None):
        if cache is not None:
            cache.append(len(x))
        return super().forward(x)


class Reduces(Encoder):
    def forward(self, x):
        dist.all_reduce(torch.ones(1))
        return super().forward(x)


def with_generator():
    model = Encoder()
    model.rng = random.Random()
    return model


def hooked():
    model = Encoder()
    model.layers[0].register_forward_hook(lambda *_: None)
    return model


def calls_that_stay_whole(folder):
    gloo(folder)
    force(BOTH)
    for reason, build, step in [
        ("cannot be copied", Encoder, lambda net: train(net, threading.Lock())),
        ("Generator belongs", Encoder, lambda net: train(net, torch.Generator())),
        ("generator of its own", with_generator, train),
        ("in place", Appends, lambda net: train(net, [])),
        ("collectives", Reduces, train),
        ("hook on the module layers.0", hooked, train),
        ("use_reentrant=False", lambda: Encoder(reentrant=True), train),
    ]:
        model, reference = separate(build)
        model = DistributedDataParallel(model)
        for _ in range(2):
            compare(model, reference, step)
        assert not explain(model).split_calls
        assert reason in explain(model).unsplit[0].reason

    subgroups.SUBGROUPS_MAX = 0
    model, reference = separate(Encoder)
    compare(model, reference, accumulate)
    assert not explain(model).split_calls


@pytest.mark.prerelease
def test_calls_that_cannot_move_stay_whole_and_say_why(ranks, tmp_path):
    ranks(calls_that_stay_whole, tmp_path)


def refusals(folder):
    from torch.distributed._composable.fsdp import fully_shard
    from torch.distributed.device_mesh import init_device_mesh

    gloo(folder)
    force(BOTH)
    x = torch.randn(1, 40 + rank(), 16, requires_grad=True)
    with pytest.raises(UnsupportedError, match='"separate" takes samples of any shapes'):
        parallelize(Encoder(), per_rank_batches=True)(x)
    with pytest.raises(UnsupportedError, match="remove cp_size"):
        separate(Encoder, cp_size=2)

    model, reference = separate(Appends)
    train(model)
    for message, action in [
        ("changed an argument", lambda: model(x, [])),
        ("no second derivative", lambda: torch.autograd.grad(model(x).sum(), x, create_graph=True)),
        ("different calls", lambda: [model(x), model(x)][rank()].sum().backward()),
    ]:
        with pytest.raises(Error, match=message):
            action()
        compare(model, reference, train)
        assert explain(model).split_calls

    if has("torch", "2.6"):  # older versions shard only on GPUs
        fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        with pytest.raises(UnsupportedError, match="FSDP needs all ranks"):
            model(x)


@pytest.mark.prerelease
def test_training_goes_on_after_a_refusal(ranks, tmp_path):
    ranks(refusals, tmp_path)


def clips():
    generator = torch.Generator().manual_seed(0)
    samples = [torch.randn(tokens, 16, generator=generator) for tokens in (30, 80, 50, 20, 90, 40)]
    return torch.utils.data.DataLoader(samples)


def with_accelerate(change):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = change(Encoder())
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    model, optimizer, loader = accelerator.prepare(model, optimizer, clips())
    for x in loader:
        with accelerator.accumulate(model):
            accelerator.backward((model(x) - x.flip(2)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    return model


def with_lightning(change):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Encoder()

        def setup(self, stage):
            change(self)

        def training_step(self, x):
            return (self.net(x) - x.flip(2)).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    model = Module()
    options = {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "barebones": True}
    lightning.Trainer(max_epochs=1, **options).fit(model, clips())
    return model


def in_framework(folder, fit):
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # never used
    gloo(folder)
    force(SECOND)
    weights = []
    for change in (lambda net: net, lambda net: parallelize(net, per_rank_batches="separate")):
        torch.manual_seed(0)
        with mock.patch.dict(os.environ):  # Lightning removes WORLD_SIZE at its end
            model = fit(change)
        weights.append(nn.utils.parameters_to_vector(model.parameters()))
    assert_close(*weights)
    assert explain(model).split_calls == 1


@pytest.mark.prerelease
@pytest.mark.parametrize("fit", [with_accelerate, with_lightning])
def test_frameworks_train_as_with_ddp(ranks, tmp_path, fit):
    importlib.import_module(fit.__name__.removeprefix("with_"))
    ranks(in_framework, tmp_path, fit)
