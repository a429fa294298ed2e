"""Bounds what a step costs the host: Python calls, walks of the model, exchanges and waits.

Only the frames of seqsync count, so that the bounds hold for every version of PyTorch.
"""

import os
import sys
import threading
import warnings
from collections import Counter
from unittest import mock

import mock_gpu
import pytest
import torch
from support.gpus import join
from support.split.jobs import WIDTH, Job
from support.split.variable import set_variable
from support.tiny_models import tiny
from support.versions import needs, needs_fsdp
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch
from seqsync import _session, _waits
from seqsync.torch._internals import tree
from seqsync.torch._split.backward import sum_queue

pytestmark = [pytest.mark.slow, pytest.mark.oldest]

PACKAGE = os.path.dirname(seqsync.__file__)
POLLING_THREADS = "seqsync-", "seqsync offers"
# These run while a rank waits for another, so their number depends on how late that rank is.
POLLING_CALLS = {
    function.__code__
    for function in (
        _session.Session._watch,
        _waits.Ledger.need_of_call,
        _waits.note_wait,
        _waits.Wait.__init__,
        _waits.Wait._is_stale.fget,
        _waits.Wait.tick,
        _waits.Wait.end,
    )
}
SHORT, LONG = 40, 200  # tokens
# For a step on 2 ranks: its walks, its calls with 2 layers, and those for each further layer.
BOUNDS = {
    ("DDP", SHORT): (3, 1150, 55),
    ("DDP", LONG): (22, 11000, 500),
    ("FSDP2", SHORT): (2, 780, 55),
    ("FSDP2", LONG): (22, 12600, 1250),
}
CALLS_PER_MODULE = {LONG: 100, SHORT: 7}  # with two frozen weights
COUNTS = Counter()


class Visited(nn.Identity):
    """Counts the walks that reach it, and that seqsync has begun."""

    def __getattribute__(self, name):
        if name == "_modules":
            frame = sys._getframe(1)
            while frame.f_globals["__name__"] == nn.Module.__module__:
                frame = frame.f_back
            # No turn finds and restores a variable that is reached in this way.
            globals()["COUNTS"]["walks"] += frame.f_code.co_filename.startswith(PACKAGE)
        return super().__getattribute__(name)


class Model(nn.Module):
    def __init__(self, depth=2):
        super().__init__()
        self.embedding = nn.Embedding(64, WIDTH)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(depth)
        )
        self.visited = Visited()

    def forward(self, ids):
        x = self.embedding(ids)
        for block in self.blocks:
            x = x + block(x)
        return x.square().mean()


def count_call(frame, event, _):
    """A name in brackets is that of a comprehension, which has no frame since Python 3.12."""
    code = frame.f_code
    if code.co_filename.startswith(PACKAGE) and not code.co_name.startswith("<"):
        thread = threading.current_thread()
        is_polling = code in POLLING_CALLS or thread.name.startswith(POLLING_THREADS)
        COUNTS["calls"] += not is_polling


def step(job, model, tokens):
    model(torch.randint(64, (1, tokens), device=job.device)).backward()


def counts_of_step(job, model, tokens):
    """Returns the least of three steps, since some compare weights or repeat a forward pass."""
    step(job, model, tokens)
    steps = []
    sys.settrace(count_call)
    for _ in range(3):
        COUNTS.clear()
        step(job, model, tokens)
        steps.append((COUNTS["walks"], COUNTS["calls"]))
    sys.settrace(None)
    return [min(column) for column in zip(*steps, strict=True)]


def check_counts(wrapper, device):
    os.environ["SEQSYNC_SPLIT_ABOVE"] = "100"
    threading.settrace(count_call)
    set_variable(2)
    job = Job(wrapper, device)
    counts = {}
    for depth in 6, 2:
        model = job.wrap(lambda depth=depth: Model(depth))
        counts |= {(depth, x): counts_of_step(job, model, x) for x in (LONG, SHORT)}
    for tokens in LONG, SHORT:
        walks, calls = counts[2, tokens]
        deep_walks, deep_calls = counts[6, tokens]
        found = max(walks, deep_walks), calls, (deep_calls - calls) / 4
        assert all(x <= y for x, y in zip(found, BOUNDS[wrapper, tokens], strict=True)), found
    return job, model


@pytest.mark.daemon_route
def test_ddp_on_cpus(launch):
    def main():
        job, model = check_counts("DDP", "cpu")
        queue = sum_queue.of_group(model.process_group, print)
        with mock.patch.object(queue, "_gloo", wraps=queue._gloo) as own_group:
            step(job, model, SHORT)
        assert not own_group.mock_calls

    launch(main)


class Wide(Model):
    """Has `count` further layers that no call uses, with options as PEFT keeps them."""

    def __init__(self, count):
        super().__init__()
        self.further = nn.ModuleList(nn.Linear(2, 2).requires_grad_(False) for _ in range(count))
        for layer in self.further:
            layer.scaling = {"default": 1.0}


@needs("torch", "2.5", "plain dicts in modules, which are compared in fewer calls")
def test_calls_for_each_further_module(launch):
    def main():
        os.environ["SEQSYNC_SPLIT_ABOVE"] = "100"
        threading.settrace(count_call)
        set_variable(2)
        job = Job("DDP")
        few, many = (job.wrap(lambda count=count: Wide(count)) for count in (10, 110))
        for tokens, bound in CALLS_PER_MODULE.items():
            (_, before), (_, after) = (counts_of_step(job, x, tokens) for x in (few, many))
            assert (after - before) / 100 <= bound, (tokens, after - before)

    launch(main)


class CountedTable(dict):
    def values(self):
        globals()["COUNTS"]["reads"] += 1
        return super().values()


@needs_fsdp
def test_the_reads_of_a_table_of_weights_do_not_grow_with_the_depth(launch):
    def reads_in_a_step(job, depth):
        def make():
            model = Model(depth)
            layer = model.blocks[0][0]
            layer._parameters = CountedTable(layer._parameters)
            return model

        model = job.wrap(make)
        reads = []
        for _ in range(4):
            COUNTS.clear()
            step(job, model, LONG)
            reads.append(COUNTS["reads"])
        return min(reads)

    def main():
        set_variable(2)
        job = Job("FSDP2")
        assert 0 < reads_in_a_step(job, 12) <= reads_in_a_step(job, 2)

    launch(main)


def waits_of_step(job, model, tokens):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        step(job, model, tokens)
        torch.cuda.set_sync_debug_mode("default")
    return sum("called a synchronizing" in str(x.message) for x in caught)


def check_on_gpus(folder):
    join(folder)
    job, sharded = check_counts("FSDP2", "cuda")
    replicated = job.wrap(Model, wrapper="DDP")
    for _ in range(2):
        step(job, replicated, LONG)
    for model, comparisons_of_weights in (sharded, 0), (replicated, 2):
        waits = [waits_of_step(job, model, LONG) for _ in range(3)]
        assert sum(waits) <= 3 + comparisons_of_weights, waits  # one follows the rank's own turn
        assert waits_of_step(job, model, SHORT) == 0


def test_fsdp_and_waits_on_gpus(gpus, tmp_path):
    gpus(check_on_gpus, tmp_path)


def waits_with_and_without_checkpoints(folder):
    """The layers get the plain tables of their positions, since two samples share them."""
    join(folder)
    set_variable(2)
    ids = torch.ones(2, 512, dtype=torch.long, device="cuda")
    for wrap in DistributedDataParallel, seqsync.torch.parallelize:
        waits = []
        for has_checkpoints in False, True:
            net = tiny(use_cache=False).cuda().train()
            if has_checkpoints:
                net.gradient_checkpointing_enable()
            model = wrap(net)
            for _ in range(3):
                loss = model(ids, labels=ids).loss
                with mock_gpu.counting() as seen:
                    loss.backward()
            waits.append(seen["syncs"])
        assert waits[1] <= waits[0], (wrap, waits)


@pytest.mark.thorough
def test_the_check_of_a_recomputation_does_not_wait_for_the_gpu(gpus, tmp_path):
    gpus(waits_with_and_without_checkpoints, tmp_path)


def test_a_walk_has_the_order_of_pytorch():
    model = Model()
    model.blocks[0].append(model.blocks[1])
    model.blocks[1][0].weight = model.blocks[0][0].weight
    model.embedding.parent = model
    model.register_module("absent", None)
    model.head = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2, bias=False))
    for name in "modules", "parameters", "buffers":
        assert list(map(id, getattr(tree, name)(model))) == list(map(id, getattr(model, name)()))
