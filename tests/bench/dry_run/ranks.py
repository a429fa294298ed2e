"""Runs a job with a process for each rank and a daemon for each node, and records its steps."""

import contextlib
import dataclasses
import datetime
import functools
import itertools
import os
import tempfile
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple
from unittest import mock

import mock_gpu
import torch
import torch.distributed as dist
from suite.gpu_ranks import run_on_gpus
from torch.distributed.fsdp import fully_shard

import seqsync.torch
from dry_run import costs, models, operations, steady, ulysses
from seqsync import _c
from seqsync._session import Session
from seqsync.torch._core.gpu import cudnn_plans

DEADLINE_SECONDS = 3600
# A step may need more memory than an H100 has, which its figures then show. A poll of an event
# never succeeds by itself, or a slow machine would order more work after it than a fast one.
SETTINGS = mock_gpu.settings(
    without_values=True,
    memory_mib=512 << 10,
    lag=DEADLINE_SECONDS,
    link=costs.NVLINK,
    network=costs.NETWORK,
)


@dataclasses.dataclass
class Job:
    model: Any  # one of models.py
    batches: list  # of each step
    ranks: int
    ulysses_ranks: int | None = None  # of a replica, if Ulysses runs in place of seqsync
    has_fsdp: bool = True
    depth: int = 4  # the layers that run; each further one must do the same
    warm_up: int = 2  # seqsync learns the layers in these steps, and makes further checks


class Run(NamedTuple):
    """What a rank has done after its warm-up."""

    steps: list[list[operations.Operation]]
    tokens: Sequence[int] = ()  # in the first MLP, in each step
    first_tokens: int = 0  # the same in the first step of the warm-up
    allocated: int = 0  # the most bytes
    reserved: int = 0
    pinned: int = 0
    warnings: Sequence[str] = ()
    early_work: int = 0  # see steady.py


Alone = Callable[[], contextlib.AbstractContextManager]


def run(job, gpus=run_on_gpus, train=None, **settings):
    """Returns the result of `train(job)` on each rank, by default its `Run`."""
    with tempfile.TemporaryDirectory() as folder:
        return gpus(
            _rank,
            train or _train,
            job,
            folder,
            nodes=-(-job.ranks // mock_gpu.DEVICES),
            workers=job.ranks,
            env=SETTINGS | mock_gpu.settings(**settings),
        )


def run_alternately(job, trains, gpus=run_on_gpus):
    """Runs the job once for each side in `trains`, and returns each side's results by rank.

    A side runs `train(job, alone)`. The sides alternate in their blocks `with alone():`, so that
    a slow moment of the machine affects all of them.
    """
    with tempfile.TemporaryDirectory() as folder:
        env = []
        for side in trains:
            os.mkdir(own_folder := f"{folder}/{side}")
            shared = {"SIDE": side, "WORLD_SIZE": str(job.ranks), "MOCK_GPU_FOLDER": own_folder}
            for rank in map(str, range(job.ranks)):
                env.append(SETTINGS | shared | {"RANK": rank, "LOCAL_RANK": rank})
        results = iter(gpus(_rank_of_side, trains, job, folder, workers=len(env), env=env))
    return {side: list(itertools.islice(results, job.ranks)) for side in trains}


def _rank_of_side(trains, job, folder):
    side = os.environ["SIDE"]
    store = dist.FileStore(f"{folder}/order", -1)
    store.set_timeout(datetime.timedelta(seconds=DEADLINE_SECONDS))
    blocks = itertools.count(list(trains).index(side), len(trains))

    @contextlib.contextmanager
    def alone():
        if block := next(blocks):
            store.wait([f"{block - 1}/{rank}" for rank in range(job.ranks)])
        yield
        store.set(f"{block}/{os.environ['RANK']}", "ended")

    return _rank(functools.partial(trains[side], alone=alone), job, f"{folder}/{side}")


def _rank(train, job, folder):
    dist.init_process_group(
        "nccl",
        store=dist.FileStore(f"{folder}/store", -1),
        rank=int(os.environ["RANK"]),
        world_size=job.ranks,
        timeout=datetime.timedelta(seconds=DEADLINE_SECONDS),
    )
    return train(job)


def build(job):
    """Returns the model on the GPU, its blocks, and the parameters that all layers would have."""
    with torch.device("meta"):
        model, blocks = job.model.build(job.depth)
    torch.nn.Module.to(model, models.DTYPE).to_empty(device="cuda").train()
    operations.mark_layers(blocks)
    of_layer = sum(map(parameters, blocks)) // job.depth
    return model, blocks, parameters(model) + of_layer * (job.model.layers - job.depth)


def script_of(job, model):
    """Returns the function that prepares a batch's loss. It changes the model for Ulysses."""
    if not job.ulysses_ranks:
        return job.model.script
    ulysses.form_groups(job.ulysses_ranks)
    return job.model.with_ulysses(model)


def parameters(model):
    return sum(p.numel() for p in model.parameters())


def shard_weights(model, blocks):
    for module in (*blocks, model):
        fully_shard(module)


@contextlib.contextmanager
def planned_as_whole(job, model, all_parameters):
    """Has seqsync decide for few layers as it would for all.

    The planner weighs attention against the parameters for each layer, and its first plan assumes
    that one layer has them all. A plan of cuDNN must pay for itself in the layers of a step.
    """
    share = job.depth / job.model.layers
    of_model = all_parameters / parameters(model)
    factors = itertools.chain([of_model], itertools.repeat(of_model * share))
    original = Session.call

    def call(session, name, *arguments):
        if name == "step_begin":
            workload = arguments[1]._obj.workload
            work = round(workload.token_work * next(factors))
            workload.token_work = min(work, _c.TOKEN_WORK_MAX)
        return original(session, name, *arguments)

    with (
        mock.patch.object(Session, "call", call),
        mock.patch.object(cudnn_plans, "PLAN_SECONDS", cudnn_plans.PLAN_SECONDS * share),
    ):
        yield


def traced_step(model, loss):
    """Returns the launches of both passes, and their operations."""
    torch.cuda.synchronize()
    with mock_gpu.tracing() as trace:
        loss().backward()
    torch.cuda.synchronize()
    model.zero_grad()
    return trace.launches, operations.of_trace(trace.launches)


def train_plain(job):
    model, blocks, _ = build(job)
    job.model.enable_checkpoints(model)
    if job.has_fsdp:
        shard_weights(model, blocks)
    steps = [traced_step(model, job.model.script(model, batch))[1] for batch in job.batches]
    return Run(steps[job.warm_up :])


def _train(job):
    with steady.watching() as early:
        return _train_split(job, early)


def _train_split(job, early):
    model, blocks, all_parameters = build(job)
    job.model.enable_checkpoints(model)
    script = script_of(job, model)
    if not job.ulysses_ranks:
        seqsync.torch.parallelize(model)
    if job.has_fsdp:
        shard_weights(model, blocks)
    torch.cuda.empty_cache()  # of the whole weights
    torch.cuda.reset_peak_memory_stats()

    steps = []
    tokens = []
    with (
        planned_as_whole(job, model, all_parameters),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("ignore")
        warnings.simplefilter("always", seqsync.SeqsyncWarning)
        for number, batch in enumerate(job.batches):
            if number == job.warm_up:
                early.skip_early_steps()
                early.take_count()
            launches, step = traced_step(model, script(model, batch))
            steps.append(step)
            tokens.append(_rows(launches, job.model.mlp_width))
    return Run(
        steps[job.warm_up :],
        tokens[job.warm_up :],
        tokens[0],
        torch.cuda.max_memory_allocated(),
        torch.cuda.max_memory_reserved(),
        mock_gpu.pinned_peak(),
        [str(each.message) for each in caught],
        early.take_count(),
    )


def _rows(launches, width):
    """Of the first product whose result has `width` columns."""
    results = (each.operands[-1].shape for each in launches if each.name in ("mm", "addmm"))
    return next((rows for rows, columns in results if columns == width), 0)
