"""Profilers, compilers, pickles and launchers see a split script as they see the plain one."""

import contextlib
import contextvars
import copy
import datetime
import functools
import os
import pickle
import random
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import PROBES, WIDTH, Job, Net, compare, count, error
from support.split.variable import set_variable
from support.tiny_models import tiny
from support.versions import needs
from torch.utils.flop_counter import FlopCounterMode

import seqsync.torch
from seqsync import _session

pytestmark = pytest.mark.slow

SETTING = contextvars.ContextVar("setting", default=0)


def layers():
    blocks = (torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Tanh()) for _ in range(2))
    return torch.nn.Sequential(*blocks)


def counted(job):
    model = job.wrap(layers)
    for step in range(3):
        with FlopCounterMode(display=False) as counter:
            loss = error(model(job.batch(40)), 1)
            job.log.append(counter.get_total_flops())
            if step != 1:
                job.backward(loss, model)
        if step == 1:
            job.backward(loss, model)
        job.log.append(counter.get_total_flops())
        job.step(model)


def counted_on_one_rank(job):
    model = job.wrap(tiny)
    ids = torch.arange(40 + job.rank)[None] % 30
    with FlopCounterMode(display=False) if job.rank == 0 else contextlib.nullcontext():
        job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)


def profiled(job):
    model = job.wrap(layers)
    job.train(model, lambda x, _: error(model(x), 1), steps=1)
    for _ in range(2):
        with torch.profiler.profile() as profile:
            job.train(model, lambda x, _: error(model(x), 1), steps=1)
        names = [event.name for event in profile.events()]
        count("forward", names.count("aten::tanh"))
        count("backward", names.count("TanhBackward0"))


def with_a_setting(job):
    """Inductor keeps its settings in such variables."""
    model = job.wrap()
    SETTING.set(2)
    job.nets[0].last.register_full_backward_pre_hook(lambda _, grads: (grads[0] * SETTING.get(),))
    job.train(model, lambda x, _: error(model(x), 1), steps=1)


@pytest.mark.oldest
def test_counters_profilers_and_settings_reach_all_turns(launch):
    loops = profiled, counted, counted_on_one_rank, with_a_setting
    for _, runs in launch(compare, 2, [("DDP", loop) for loop in loops]):
        split, plain, _ = runs[0]
        assert plain == {"forward": 4, "backward": 4}
        assert split == {"forward": 8, "backward": 8}  # each of two turns has half the tokens


def with_cuda_graphs(job):
    def inductor(graph, _inputs, config_patches, **_):
        count("CUDA graphs" if config_patches["triton.cudagraphs"] else "other graphs")
        return graph.forward

    model = job.wrap(layers)
    jitter = torch.compile(lambda x: x + random.random(), backend="eager", fullgraph=True)
    with mock.patch("torch._inductor.compile_fx.compile_fx", inductor):
        compiled = torch.compile(model, mode="reduce-overhead")
        job.train(model, lambda *_: error(jitter(compiled(job.batch(40))), 1), steps=2)
    torch.compiler.reset()


@pytest.mark.thorough
@needs("torch", "2.12", "compiling a split model")
def test_cuda_graphs_are_turned_off_with_a_notice(launch):
    lines, ((split, _, _),) = launch(compare, 2, [("DDP", with_cuda_graphs)])[0]
    assert split.keys() == {"other graphs"}
    assert any("compiles Sequential without CUDA graphs" in line for line in lines)


def compiled_backward(job):
    model = job.wrap()
    torch.compile(lambda loss: (2 * loss).backward(), backend="eager")(error(model(job.batch()), 1))
    job.step(model)
    torch.compiler.reset()


@pytest.mark.thorough
def test_a_compiled_function_may_call_backward(launch):
    launch(compare, 2, [("DDP", compiled_backward)])


def _offloading_with_tiles():
    class Fetching(torch.nn.Sequential):
        def fetch(self, device):
            for weight in self.parameters():
                torch._dynamo.graph_break()  # in a loop, so Dynamo skips this method
                weight.data = weight.data.to(device)

        def forward(self, x):
            self.fetch(x.device)
            return self[1](self[0](x))

    def loop(job):
        model = job.wrap(lambda: torch.nn.Sequential(*(Fetching(*block) for block in layers())))
        job.train(model, lambda *_: error(model(job.batch(64)), 1), steps=2)

    os.environ["SEQSYNC_TILE_TOKENS"] = "16"
    compare(2, [("DDP", loop)])


@pytest.mark.thorough
@needs("torch", "2.12", "tiles")
def test_a_tiled_layer_may_use_the_data_of_its_weights(launch):
    launch(_offloading_with_tiles)


def _saved():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap(tiny)
    (net,) = job.nets
    ids = torch.arange(40)[None] % 30
    job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)
    net.model.forward = functools.partial(net.model.forward, use_cache=False)  # around seqsync's
    for saved in (model, net, copy.deepcopy(net)):
        assert b"seqsync" not in (data := pickle.dumps(saved))
        with torch.no_grad():
            assert pickle.loads(data)(ids).logits.equal(net(ids).logits)
    assert b"seqsync" not in pickle.dumps([net.model.layers[0], job.optimizers[model], random])

    own = copy.deepcopy(seqsync.torch.parallelize(Net()))
    PROBES.clear()
    own(torch.ones(1, 40, WIDTH))
    assert 2 * PROBES["own tokens"] == PROBES["tokens"]


@pytest.mark.oldest
def test_a_saved_model_does_not_name_seqsync_unless_the_script_has_parallelized_it(launch):
    launch(_saved)


def _spawned_under_srun(variables):
    del os.environ["RANK"], os.environ["WORLD_SIZE"]
    os.environ.update(variables, SLURM_JOB_ID="7", SLURM_STEP_ID="0")
    os.environ.update(SLURM_PROCID="0", SLURM_NTASKS="1")
    dist.new_group(timeout=datetime.timedelta(hours=3))
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    job.train(model, lambda x, _: error(model(x), x), steps=1)
    assert PROBES["own tokens"] < 0.6 * PROBES["tokens"]
    return {session.step_timeout for session in _session._open}


@pytest.mark.oldest
@pytest.mark.parametrize(
    "variables, seconds", [({}, 3 * 3600), ({"SEQSYNC_STEP_TIMEOUT": "5min"}, 300)]
)
def test_the_process_groups_decide_the_ranks_and_the_timeout(launch, variables, seconds):
    assert launch(_spawned_under_srun, variables) == [{seconds}] * 2
