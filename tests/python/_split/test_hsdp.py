"""HSDP all-reduces between its replicas once for each call, and loses no gradient of a turn."""

import functools
import os
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.gpus import fully_shard, join
from support.split import jobs, loops, out_of_memory, short
from support.split.jobs import WIDTH, Job, Net, compare, count, error, expecting
from support.split.variable import set_variable
from support.versions import needs
from torch import nn
from torch.cuda import OutOfMemoryError
from torch.distributed import fsdp

import seqsync
from seqsync.torch._internals import compat

pytestmark = [pytest.mark.slow, needs("torch", "2.16", "one all-reduce for all turns")]

thorough = pytest.mark.thorough


def in_hsdp(loop, mesh):
    """Returns `loop` with `mesh` in the place of the job's own, and with its `options`, if any."""

    def shard(module, **_):
        fully_shard(module, mesh=mesh, **getattr(loop, "options", dict)())

    @functools.wraps(loop)
    def run(job):
        with mock.patch.object(jobs, "fully_shard", shard):
            loop(job)

    return run


def two_replicas(device):
    shape = 2, dist.get_world_size() // 2
    return dist.device_mesh.init_device_mesh(device, shape, mesh_dim_names=("replicate", "shard"))


def compare_bytes(size, functions, device="cpu"):
    """Compares each loop with its plain run. Returns the ratios of the bytes between replicas."""
    mesh = two_replicas(device)
    all_reduce = dist.all_reduce

    def counted(tensor, *args, group=None, **kwargs):
        if group is mesh.get_group("replicate"):
            count("bytes", tensor.nbytes)
        return all_reduce(tensor, *args, group=group, **kwargs)

    dist.all_reduce = counted
    _, runs = compare(size, [("FSDP2", in_hsdp(loop, mesh)) for loop in functions], device)
    return [split["bytes"] / plain["bytes"] for split, plain, _ in runs]


def check(launch, size, ratios, workers=4):
    for actual in launch(compare_bytes, size, list(ratios), workers=workers):
        assert actual == pytest.approx(list(ratios.values()))


def is_split():
    return "SEQSYNC_SPLIT" in os.environ


class Branching(Net):
    """A long batch and a short one each use a block, and some weights of the root, alone."""

    def __init__(self):
        super().__init__()
        self.heads = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(2))

    def forward(self, x):
        branch = int(x.shape[1] > 40)
        return self.last(self.heads[branch](self.blocks[branch](self.first(x))))


def turns_use_other_weights(job):
    """FSDP2 needs the same layers on all ranks, which only turns give it. So DDP is the control."""
    control = {} if is_split() else {"wrapper": "DDP", "find_unused_parameters": True}
    model = job.wrap(Branching, **control)
    job.train(model, lambda *_: error(model(job.batch(30 if job.rank % 2 else 50)), 1), steps=3)
    if control:
        shards = dist.get_world_size() // 2
        count("bytes", 3 * sum(p.nbytes for p in model.parameters()) // shards)


def accumulation_without_all_reduce(job, is_chosen_late=False):
    model = job.wrap()
    for i in range(4):
        if not is_chosen_late:
            model.set_requires_all_reduce(i % 2 == 1)
        loss = error(model(job.batch()), 1)
        model.set_requires_all_reduce(i % 2 == 1)
        job.backward(loss, model)
        if i % 2:
            job.step(model)


def all_reduce_chosen_after_the_call(job):
    accumulation_without_all_reduce(job, is_chosen_late=True)


def two_models(job):
    first, second = job.wrap(), job.wrap()
    job.train(first, lambda x, _: error(second(first(x)), x), others=[second])


@expecting(
    tolerance=1e-2, options=lambda: {"mp_policy": fsdp.MixedPrecisionPolicy(None, torch.bfloat16)}
)
def reduced_in_bfloat16(job):
    loops.relay_and_replay(job)


@expecting(options=lambda: {"offload_policy": fsdp.CPUOffloadPolicy(pin_memory=False)})
def offloaded(job):
    loops.relay_and_replay(job)


class FailingIfShort(Net):
    def forward(self, x):
        if x.shape[1] == 20:
            raise OutOfMemoryError("CUDA out of memory.")
        return super().forward(x)


@expecting(warning="its whole group loses the step")
def step_skipped_after_a_failed_turn(job):
    """The first turn's gradients must not reach the next step. The control leaves that step out."""
    model = job.wrap(FailingIfShort)
    for step in range(3):
        x = job.batch(20 if step == 1 and job.rank % 2 else 50)
        torch.manual_seed(step)
        if step != 1:
            job.backward(error(model(x), x), model)
            job.step(model)
        elif is_split():
            with pytest.raises(OutOfMemoryError):
                error(model(x), x).backward()
            dist.all_reduce(torch.ones(()))
            model.zero_grad()


def second_attempt(job):
    """The first turn fails. Its whole group raises, and tries again with other batches."""
    model = job.wrap(out_of_memory.Limited)
    if is_split():
        with pytest.raises(OutOfMemoryError):
            model(torch.zeros(1, out_of_memory.TOO_LONG, WIDTH))
    job.train(model, lambda x, _: error(model(x), x))


@pytest.mark.thorough
def test_one_all_reduce_has_the_gradients_of_all_turns(launch):
    check(launch, 2, {loops.relay_and_replay: 1, turns_use_other_weights: 1})


@thorough
@pytest.mark.cases(prerelease=["4"])
@pytest.mark.parametrize("size", [2, 4])
def test_loops(launch, size):
    """One group has all ranks. The test above has several groups."""
    once = (
        *(loops.accumulation, loops.no_sync, loops.sync_chosen_after_the_call),
        *(accumulation_without_all_reduce, all_reduce_chosen_after_the_call),
        *(loops.zero_grad_and_accumulation, loops.reentrant_checkpoints, loops.retained_graph),
        *(short.mixed, short.mixed_in_a_replay, turns_use_other_weights),
        *(two_models, loops.head_in_the_loss, reduced_in_bfloat16),
    )
    check(launch, size, dict.fromkeys(once, 1) | {offloaded: size}, workers=size)


@thorough
def test_groups_that_are_smaller_than_a_replica(launch):
    for ratios in launch(compare_bytes, 2, [loops.relay_and_replay], workers=8):
        assert ratios == [1]


@pytest.mark.daemon_route
@thorough
def test_a_failed_turn_leaves_no_gradients(launch):
    launch(compare_bytes, 2, [step_skipped_after_a_failed_turn, second_attempt], workers=4)


def finalized_manually(job):
    """FSDP2 then leaves the layers that the last turn skips to the script. DDP is the control."""
    control = {} if is_split() else {"wrapper": "DDP", "find_unused_parameters": True}
    model = job.wrap(Branching, **control)
    if control:
        count("bytes", sum(p.nbytes for p in model.parameters()) // 2)
    else:
        model.set_manual_backward_finalization(True)
    job.backward(error(model(job.batch(30 if job.rank % 2 else 50)), 1), model)
    if not control:
        model.finalize_backward()
    job.step(model)


@thorough
def test_manual_finalization_loses_no_layer(launch):
    """Each block is in one turn, and the script's finalization reduces the root."""
    check(launch, 2, {finalized_manually: 1})


def with_variable(loop):
    set_variable(2)
    with (
        mock.patch.object(compat, "ends_own_backward_pass", return_value=True),
        pytest.raises(seqsync.UnsupportedError, match="HSDP has not all-reduced a layer"),
    ):
        in_hsdp(loop, two_replicas("cpu"))(Job("FSDP2"))


@thorough
def test_gradients_that_miss_the_all_reduce_are_an_error(launch):
    launch(with_variable, finalized_manually)


def on_gpus(folder):
    join(folder)
    functions = loops.relay_and_replay, turns_use_other_weights, short.mixed, reduced_in_bfloat16
    return compare_bytes(2, [*functions, accumulation_without_all_reduce], "cuda")


@thorough
def test_on_two_nodes_with_gpus(gpus, tmp_path):
    for ratios in gpus(on_gpus, tmp_path, nodes=2, workers=4):
        assert ratios == [1] * len(ratios)
