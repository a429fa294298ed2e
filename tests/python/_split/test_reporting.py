"""`seqctl` shows a run's own steps, and names the rank that it waits for."""

import gc
import json
import re
import socket
import subprocess
import time
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.groups import gloo, seqctl
from support.processes import until
from support.split.jobs import Job, error
from support.split.variable import set_variable

from seqsync import _run_job, _waits
from seqsync.torch._split.reporting import sending
from seqsync.torch._split.reporting.training import Training

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease
LONG = 200
SHORT = 20


@pytest.mark.parametrize(
    "step", ["call a", "call call a", "call a b", "call a call b", "call a a call b b"]
)
def test_each_step_counts_once(step):
    training = Training()
    optimizers = {"a": mock.Mock(), "b": mock.Mock()}
    for event in 3 * step.split():
        if event == "call":
            training.calls += 1
        else:
            training.add_update(optimizers[event])
    assert training.steps == 3


def test_an_optimizer_that_is_built_for_each_step():
    training = Training()
    for _ in range(3):
        training.calls += 1
        optimizer = mock.Mock()
        gc.collect()
        training.add_update(optimizer)
    assert training.steps == 3


def test_a_suspension_is_no_running_time():
    with mock.patch.object(_waits, "time", mock.Mock(monotonic=iter([0, 1, 3600, 3601]).__next__)):
        clock = _waits._Clock()
        assert [clock.running_time() for _ in range(3)] == [1, 3, 4]


def shown():
    return json.loads(seqctl("--json", "shards", "test.run"))["job"]


def by_rank(key):
    return [rank[key] for rank in shown()["run"]["ranks"]]


def train(job, model, *lengths):
    """Makes one step, with a batch of each length."""
    for count, tokens in enumerate(lengths, 1):
        with job.no_sync(model, count < len(lengths)):
            job.backward(error(model(job.batch(tokens)), 1), model)
        if job.is_zero or count == len(lengths):
            job.step(model)


def _figures(wrapper):
    set_variable(2)
    job = Job(wrapper)
    model = job.wrap(accumulation=2)
    size = dist.get_world_size()
    for lengths in (LONG, LONG), (SHORT, SHORT), (LONG, SHORT):
        train(job, model, *lengths)
        with torch.no_grad():
            model(job.batch(SHORT))
    until(lambda: by_rank("step") == size * [3], "the last reports")
    run = shown()
    assert (run["step"], run["tokens"]) == (3, size * (LONG + SHORT))
    assert (run["run"]["split_batches"], run["run"]["batches"]) == (3 * size, 6 * size)
    assert by_rank("summed_bytes")[job.rank] == _run_job.summed_bytes
    if wrapper == "DDP":
        assert run["run"]["summed_bytes"] == 3 * sum(p.nbytes for p in model.parameters())
    assert by_rank("group") == [rank // 2 for rank in range(size)]
    assert by_rank("host") == size * [socket.gethostname()]
    assert sum(by_rank("shard_tokens")) == LONG * size // 2
    until(lambda: len(seqctl("jobs").splitlines()) == 2, "one row")
    assert set(re.findall(r"^seqsync_job_step\{.*\} (\d+)", seqctl("metrics"), re.M)) == {"3"}
    dist.barrier()


def test_a_run_is_one_row(launch):
    launch(_figures, "DDP")


@prerelease
def test_each_node_shows_all_groups(ranks, tmp_path):
    def main():
        gloo(tmp_path)
        _figures("DDP")

    ranks(main, nodes=2, workers=4)


@thorough
@pytest.mark.parametrize("wrapper", ["ZeRO-2", "ZeRO-3"])
def test_steps_of_zero(launch, with_deepspeed, wrapper):
    launch(_figures, wrapper)


def hang_until_named(rank):
    """Keeps `rank` here until `seqctl` names it, and no other."""
    if dist.get_rank() == rank:
        expected = f"rank {rank} on {socket.gethostname()} (missing from a collective)"
        until(lambda: time.sleep(0.5) or shown()["waits_for"] == expected, expected)


def _hangs(folder):
    gloo(folder)
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    train(job, model, LONG)
    if job.rank < 2:  # which Gloo counts as collectives of these two
        (dist.send, dist.recv)[job.rank](torch.zeros(1), 1 - job.rank)
    hang_until_named(3)
    for rank, tokens in (2, LONG), (1, SHORT):
        loss = error(model(job.batch(tokens)), 1)
        hang_until_named(rank)
        loss.backward()
        job.step(model)
    hang_until_named(0)
    dist.barrier()


@thorough
def test_the_late_rank_is_named_in_a_loader_a_turn_a_short_step_and_a_barrier(ranks, tmp_path):
    ranks(_hangs, tmp_path, nodes=2, workers=4)


def _lone_work():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    train(job, model, LONG)
    activity = sending._reporter.activity

    @torch.no_grad()
    def is_validation_progress():
        model.module(job.batch(SHORT))
        return not shown()["waits_for"]

    if job.rank == 0:
        until(lambda: shown()["waits_for"], "a pause")
        until(is_validation_progress, "the end of the pause")
        until(lambda: _waits.running_time() > activity.busy_at + 3, "an idle rank")
        idle_since = activity.busy_at
        until(lambda: sum(range(1 << 20)) and activity.busy_at > idle_since, "a busy rank")
        until(lambda: _waits.running_time() > activity.busy_at + 3, "an idle rank")
        with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as scorer:
            started = _waits.running_time()
            try:
                until(lambda: activity.busy_at > started + 3, "a rank with a busy child")
            finally:
                scorer.kill()
    dist.barrier()


@prerelease
def test_a_rank_that_works_alone_says_so(launch):
    launch(_lone_work)


def _cancelled():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    train(job, model, LONG)
    dist.barrier()
    if job.rank == 0:
        seqctl("cancel", "test.run")
    dist.barrier()
    with pytest.raises(Exception, match="was cancelled"):
        train(job, model, SHORT)


@thorough
def test_cancel_of_the_run_ends_its_training(launch):
    launch(_cancelled)


def _on_gpus(folder):
    join(folder)
    set_variable(2)
    job = Job("DDP", "cuda")
    train(job, job.wrap(), LONG)
    torch.empty(1 << 27, dtype=torch.uint8, device="cuda")
    peak = torch.cuda.max_memory_allocated()
    reporter = sending._reporter
    with reporter.session.lock, mock_gpu.counting() as seen:
        reporter.send(samples=True)
        assert torch.cuda.max_memory_allocated() == peak
        torch.cuda.reset_peak_memory_stats()
        reporter.send(samples=True)
    assert not seen["syncs"]
    until(lambda: by_rank("step") == [1, 1] and by_rank("peak_bytes")[job.rank] == peak, "the peak")
    hang_until_named(1)
    dist.barrier()


@thorough
def test_a_report_neither_waits_for_the_gpu_nor_resets_its_peak(gpus, tmp_path):
    gpus(_on_gpus, tmp_path)
