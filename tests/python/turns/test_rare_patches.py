"""Small scripts that each need one patch which few others need. suite/patches.txt says which."""

import importlib
import sys
import types
import warnings

import pytest
import torch
import torch.distributed as dist
from _split import loops, test_fsdp1
from _split.support import PROBES, WIDTH, Block, Job, Net, compare, error
from parity import assert_close, assert_same_gradients, pair
from torch import nn
from torch.utils.checkpoint import CheckpointFunction
from versions import needs

import seqsync.torch
from turns import test_trainer
from turns.support import launch as launch
from turns.support import set_variable
from turns.support import with_deepspeed as with_deepspeed

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
needs_compiler = needs("torch", "2.12", "compiling a split model")
early_alias = CheckpointFunction.apply


def sample():
    return torch.randn(1, 40, WIDTH, generator=torch.Generator().manual_seed(0))


def sequential():
    """Only a framework can show that a module of this class is a model."""
    return nn.Sequential(Block(), Block())


def in_no_wrapper():
    return Job("none").wrap()


def late_teacher():
    Job("DDP").wrap(sequential)
    return Net().eval().requires_grad_(False)


def of_accelerate():
    return Job("none").accelerator().prepare_model(sequential(), evaluation_mode=True)


def of_fabric():
    from lightning.fabric import Fabric

    return Fabric(accelerator="cpu", devices=1).setup_module(sequential())


@pytest.mark.parametrize(
    "make", [in_no_wrapper, late_teacher, of_accelerate, pytest.param(of_fabric, marks=thorough)]
)
def test_a_model_without_ddp_is_found(launch, make):
    def script():
        set_variable(2)
        torch.manual_seed(0)
        model = make()
        dist.barrier()  # an offer waits only a few seconds
        loss = model(torch.randn(1, 1100, WIDTH)).mean()  # longer than a prompt
        if loss.requires_grad:
            loss.backward()
        assert PROBES["own tokens"] < 0.6 * PROBES["tokens"]

    if make is of_fabric:
        importlib.import_module("lightning.fabric")
    launch(script)


class ModelWrapper(nn.Module):
    """This and the next two classes stand for those of ColossalAI, which is not installed."""

    def __init__(self, module):
        super().__init__()
        self.module = module

    def forward(self, x):
        return self.module(x)


class ZeroOptimizer:
    """Takes the gradients away after each backward pass, and keeps their average."""

    def __init__(self, weights):
        self.require_grad_sync = True
        self._gradients = {p: torch.zeros_like(p) for p in weights}

    def backward_by_grad(self, loss, grad):
        loss.backward(grad)
        for p, total in self._gradients.items():
            if p.grad is not None:
                dist.all_reduce(p.grad)
                total += p.grad / dist.get_world_size()
                p.grad = None

    def step(self):
        for p, total in self._gradients.items():
            p.data -= 0.1 * total

    def zero_grad(self):
        for total in self._gradients.values():
            total.zero_()


class Booster:
    plugin = type("Plugin", (), {"__module__": "colossalai.booster.plugin.low_level_zero_plugin"})()

    def boost(self, model):
        return ModelWrapper(model), ZeroOptimizer(model.parameters())


def boosted(job):
    model, optimizer = Booster().boost(job.wrap(sequential))
    for _ in range(2):
        optimizer.backward_by_grad(error(model(job.batch()), 1), None)
        optimizer.step()
        optimizer.zero_grad()


def test_a_stand_in_for_colossalai_takes_turns(launch, monkeypatch):
    module = types.ModuleType("colossalai.booster.booster")
    module.Booster = Booster
    monkeypatch.setitem(sys.modules, module.__name__, module)
    launch(compare, 2, [("ColossalAI", boosted)])


def armed_by_the_script(job):
    """Lightning's manual optimization does this."""
    model = job.wrap()

    def loss_of(x, _):
        with model.no_sync():
            loss = error(model(x), x)
        model.reducer.prepare_for_backward([])
        return loss

    job.train(model, loss_of, steps=2)


class Mlp(nn.Sequential):
    """Each matrix fills a bucket of 1 MiB."""

    def __init__(self):
        super().__init__(nn.Linear(WIDTH, 1 << 14), nn.Linear(1 << 14, WIDTH))

    def forward(self, x):
        return self[1](self[0](x).tanh()).tanh()


class Wide(Net):
    def __init__(self):
        super().__init__(reentrant=False)
        self.blocks = nn.ModuleList([Mlp(), Mlp()])


def compiled_in_small_buckets(job):
    """Inside a call of DDP, Dynamo would cut its graphs at the buckets."""
    torch.compiler.reset()
    model = job.wrap(Wide, bucket_cap_mb=1)
    for block in job.nets[0].blocks:
        block.compile(backend="aot_eager")
    job.train(model, lambda *_: error(model(job.batch(40)), 1), steps=1)


@pytest.mark.parametrize(
    "loop",
    [
        loops.joining,
        loops.unused_weights,
        loops.barrier_and_new_group,
        armed_by_the_script,
        pytest.param(compiled_in_small_buckets, marks=[thorough, needs_compiler]),
    ],
)
def test_ddp(launch, loop):
    launch(compare, 2, [("DDP", loop)])


def with_timers(job):
    engine = job.wrap(wall_clock_breakdown=True)
    job.train(engine, lambda x, _: error(engine(x), x), steps=1)


@thorough
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("loop", [with_timers, loops.zero_grad_after_the_call])
def test_zero(launch, with_deepspeed, loop):
    launch(compare, 2, [("ZeRO-2", loop)])


@thorough
def test_a_unit_of_fsdp1_may_run_after_the_call(launch):
    launch(compare, 2, [("FSDP1", test_fsdp1.inner_unit_around_the_call)])


@thorough
def test_trainer_pads_logits_without_computing_them(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(test_trainer.compare, test_trainer.with_uneven_evaluation, tmp_path)


def test_token_ids_are_split_at_their_embedding(ranks):
    def script():
        model = seqsync.torch.parallelize(nn.Sequential(nn.Embedding(40, WIDTH), Net()))
        model(torch.arange(40)[None])
        assert 2 * PROBES["own tokens"] == PROBES["tokens"]

    ranks(script)


@thorough
@needs_compiler
def test_a_recomputation_runs_the_graphs_of_its_forward_pass(ranks):
    def script():
        ran = []

        def backend(graph, _inputs):
            return lambda *args: ran.append(id(graph)) or graph(*args)

        model = seqsync.torch.parallelize(Wide())
        for block in model.blocks:
            block.compile(backend=backend)
        loss = model(sample()).mean()
        of_forward_pass = set(ran)
        model(torch.ones(1, 56, WIDTH))  # which makes a dynamic graph
        assert set(ran) > of_forward_pass
        ran.clear()
        loss.backward()
        assert set(ran) == of_forward_pass

    ranks(script)


def test_a_hook_on_all_modules_may_read_on_one_rank(ranks):
    def script():
        models = pair(Net().eval())
        means = []
        if seqsync.torch.rank() == 0:
            nn.modules.module.register_module_forward_hook(
                lambda _module, _args, y: means.append(y.mean().item())
            )
        assert_close(*(model(sample()) for model in models))
        return means

    split, plain = torch.tensor(ranks(script)[0]).chunk(2)
    assert_close(split, plain)


@thorough
@needs_compiler
def test_a_compiled_layer_does_not_warn_of_global_hooks(ranks):
    def script():
        net = Net()
        net.last = torch.compile(net.last, backend="eager")
        warnings.filterwarnings("error", ".*global hooks")
        seqsync.torch.parallelize(net)(sample())

    ranks(script)


class WithGlobalAlias(Net):
    def run_block(self, block, x):
        return early_alias(block, True, x)


class WithOwnAlias(Net):
    def __init__(self):
        super().__init__()
        self._gradient_checkpointing_func = CheckpointFunction.apply

    def run_block(self, block, x):
        return self._gradient_checkpointing_func(block, True, x)


@pytest.mark.parametrize("make", [WithGlobalAlias, WithOwnAlias], ids=["global", "attribute"])
def test_an_early_alias_of_a_checkpoint_is_followed(ranks, make):
    def script():
        model, reference = pair(make().eval())
        error(model(sample()), 1).backward()
        assert 2 * PROBES["own tokens"] == PROBES["tokens"]
        error(reference(sample()), 1).backward()
        assert_same_gradients(model, reference)

    ranks(script)
