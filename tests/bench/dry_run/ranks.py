"""Runs a job with a process for each rank and a daemon for each node, and records one step."""

import collections
import dataclasses
import itertools
import os
import tempfile
import warnings
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import conftest
import simulated_gpu as gpu
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

import seqsync.torch
from dry_run import attention, costs, models, network
from dry_run.timeline import Operation
from seqsync import _c
from seqsync._session import Session


@dataclasses.dataclass
class Job:
    model: Any  # one of models.py
    ranks: int
    is_ulysses: bool = False
    has_fsdp: bool = True
    depths: tuple[int, ...] = 1, 2  # of the models that run; each further layer must add the same


class Step(NamedTuple):
    """What a rank has done in its second step. The first one shows seqsync the layers."""

    operations: list[Operation]
    waits: int
    peak_bytes: int
    tokens: int  # in the first MLP
    first_tokens: int  # the same in the first step
    warnings: list[str]


def run(job):
    """For each of the job's depths, the `Step` of each rank."""
    depths = job.depths
    gpu.build()
    # All ranks of Ulysses do the same, so one stands for them.
    workers = 1 if job.is_ulysses else job.ranks
    nodes = -(-workers // gpu.DEVICES)
    with torch.device("meta"):
        built = [job.model.build(layers) for layers in depths]
        whole, _ = job.model.build(job.model.layers)
    factors = []
    for layers, (model, _) in zip(depths, built, strict=True):
        of_model = _parameters(whole) / _parameters(model)
        factors.append((of_model, of_model * layers / job.model.layers))
    with tempfile.TemporaryDirectory() as folder:
        steps = conftest.run_ranks(
            Path(folder), _rank, job, built, factors, folder, nodes=nodes, workers=workers
        )
    return list(zip(*steps, strict=True))


def _parameters(model):
    return sum(p.numel() for p in model.parameters())


def _rank(job, built, factors, folder):
    rank = int(os.environ["RANK"])
    os.environ["LOCAL_RANK"] = str(rank % gpu.DEVICES)
    gpu.install()
    gpu.drop_values()
    attention.install()
    network.install()
    torch.cuda.set_device(rank % gpu.DEVICES)
    network.Recording.is_alone = job.is_ulysses
    store = dist.FileStore(f"{folder}/store", -1)
    dist.init_process_group("nccl", store=store, rank=rank, world_size=job.ranks)
    steps = []
    for (model, blocks), own in zip(built, factors, strict=True):
        with _planned_as_whole(*own), warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("ignore")
            warnings.simplefilter("always", seqsync.SeqsyncWarning)
            step = _train(job, model, blocks)
        steps.append(step._replace(warnings=[str(each.message) for each in caught]))
    return steps


def _planned_as_whole(first_factor, later_factor):
    """The planner weighs attention against the parameters for each layer, which differ in a model
    of few layers. The first plan assumes that one layer has all parameters."""
    original = Session.call
    factors = itertools.chain([first_factor], itertools.repeat(later_factor))

    def call(session, name, *arguments):
        if name == "step_begin":
            workload = arguments[1]._obj.workload
            work = round(workload.token_work * next(factors))
            workload.token_work = min(work, _c.TOKEN_WORK_MAX)
        return original(session, name, *arguments)

    return mock.patch.object(Session, "call", call)


def _train(job, model, blocks):
    before = gpu.live_bytes()  # an earlier model may still be alive
    torch.nn.Module.to(model, models.DTYPE).to_empty(device="cuda").train()
    if job.is_ulysses:
        loss = job.model.with_ulysses(model)
    else:
        loss = job.model.script(seqsync.torch.parallelize(model))
    if job.has_fsdp:
        for module in (*blocks, model):
            fully_shard(module)
    with gpu.tracing() as first:
        loss().backward()
    model.zero_grad()
    attention.calls.clear()
    network.transfers.clear()
    with gpu.counting() as seen, gpu.tracing() as trace, gpu.peak_memory() as memory:
        loss().backward()
    model.zero_grad()
    peak = sum(memory.sizes) - before
    tokens = (_rows(each.launches, job.model.mlp_width) for each in (trace, first))
    return Step(_operations(trace.launches), seen["syncs"], peak, *tokens, [])


def _rows(launches, width):
    """Of the first product whose result has `width` columns."""
    results = (each.operands[-1].shape for each in launches if each.name in ("mm", "addmm"))
    return next((rows for rows, columns in results if columns == width), 0)


def _operations(launches):
    calls, transfers = collections.deque(attention.calls), collections.deque(network.transfers)
    operations = []
    for launch in launches:
        transfer = transfers.popleft() if launch.name == "nccl" else None
        if transfer:
            cost = costs.of_transfer(transfer)
        elif "_attention_" in launch.name:
            cost = costs.of_attention(launch, calls.popleft())
        else:
            cost = costs.of_kernel(launch)
        operations.append(Operation(launch.stream, launch.clock, cost, transfer))
    assert not calls and not transfers
    return operations
