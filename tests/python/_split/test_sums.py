"""The daemon sums DDP's gradients in host memory, and Gloo does where the daemon cannot."""

import copy
import ctypes
import os
import pickle
import signal
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.groups import gloo
from support.processes import DEADLINE, until
from support.split import loops
from support.split.jobs import WIDTH, error, expecting, run
from support.split.restarts import Service
from support.split.sums import compare_sums, sparse_table, summed_share, train, usual
from support.split.variable import set_variable
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

import seqsync
from seqsync import _run_job
from seqsync._holds import gate
from seqsync._session import Session
from seqsync.torch._split.backward import sum_queue
from seqsync.torch._transport import daemon_sum

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease
NET_BYTES = 4 * 10 * (WIDTH + 1) * WIDTH  # of the gradients of a `Net`


def check_sums(launch, steps_by_case, workers=2):
    """Checks in how many steps of each loop the daemon has summed a `Net`, and returns the log."""
    results = launch(compare_sums, list(steps_by_case), workers=workers)
    for _, summed in results:
        assert [count / NET_BYTES for count in summed] == list(steps_by_case.values())
    return results[0][0]


def views_of_small_buckets(job):
    train(job, job.wrap(gradient_as_bucket_view=True, bucket_cap_mb=0.002))


def finding_unused(job):
    train(job, job.wrap(find_unused_parameters=True, bucket_cap_mb=0.002))


def static_graph(job):
    train(job, job.wrap(static_graph=True))


def accumulation(job):
    model = job.wrap()
    for _ in range(2):
        with model.no_sync():
            job.backward(model(job.batch()).square().mean(), model)
        train(job, model, steps=1)


def two_models(job):
    first, second = job.wrap(), job.wrap()
    job.train(first, lambda x, _: error(second(first(x)), x), others=[second])


def late_hook(job):
    model = job.wrap()
    train(job, model, steps=1)
    model.register_comm_hook(None, default_hooks.allreduce_hook)
    train(job, model)


@expecting(tolerance=2e-3)  # the hook rounds each rank's gradients to float16
def late_builtin_hook(job):
    model = job.wrap()
    train(job, model, steps=1)
    model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    train(job, model)


def own_group(job):
    train(job, job.wrap(process_group=dist.new_group()))


@expecting(whole=True, warning="its DDP was copied or unpickled")
def copies(job):
    model = job.wrap()
    train(job, model, steps=1)
    data = pickle.dumps(model)
    assert b"seqsync" not in data
    for other in pickle.loads(data), copy.deepcopy(model):
        other(job.batch()).square().mean().backward()
        job.log.append(other.module.last.weight.grad.norm().item())
    train(job, model, steps=1)


@pytest.mark.thorough
@pytest.mark.daemon_route
@pytest.mark.oldest
def test_the_daemon_sums_unless_the_script_has_its_own_way(launch):
    cases = {views_of_small_buckets: 3, late_hook: 1, late_builtin_hook: 1, own_group: 0}
    (line,) = check_sums(launch, cases)
    assert line.endswith("; the daemon sums the gradients")


@prerelease
@pytest.mark.oldest
@pytest.mark.parametrize("workers", [2, 4])
def test_options_of_ddp(launch, workers):
    cases = {finding_unused: 3, static_graph: 3, accumulation: 2, two_models: 6, copies: 2}
    cases |= {usual: 3, (usual, "replicate"): 3, loops.joining: 3, sparse_table: 3}
    check_sums(launch, cases, workers)


@expecting(whole=True)
def long_on_one_rank(job):
    model = job.wrap(bucket_cap_mb=0.002)
    for long_rank in 0, None, 3, None:
        x = job.batch(200 if job.rank == long_rank else 40)
        job.backward(error(model(x), x), model)
        job.step(model)


@prerelease
def test_short_steps_beside_a_group_with_turns(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_SPLIT_ABOVE", "100")
    check_sums(launch, {long_on_one_rank: 4}, workers=4)


@expecting(whole=True)
def derivative_of_a_short_call(job):
    model = job.wrap()
    x = job.batch(200)
    job.backward(error(model(x), x), model)
    job.step(model)
    x = job.batch(40)
    with model.no_sync():
        (grad,) = torch.autograd.grad(error(model(x), x), model.module.last.weight)
    job.log.append(grad.norm().item())


@thorough
def test_nothing_sums_the_derivative_of_a_short_call(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_SPLIT_ABOVE", "100")
    check_sums(launch, {derivative_of_a_short_call: 1})


@thorough
def test_the_variable_keeps_gloo(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_DAEMON_SUMS", "0")
    (line,) = check_sums(launch, {usual: 0})
    assert line.endswith("; Gloo sums the gradients")


@thorough
@pytest.mark.parametrize("values", [("0", "1"), ("bf16", "int8"), ("fp8", "fp8")])
@pytest.mark.parametrize("wrapper", ["DDP", pytest.param("FSDP2", marks=prerelease)])
def test_unequal_or_wrong_values(launch, values, wrapper):
    def main():
        os.environ["SEQSYNC_DAEMON_SUMS"] = values[dist.get_rank()]
        set_variable(2)
        with pytest.raises(seqsync.Error, match="SEQSYNC_DAEMON_SUMS") as caught:
            run(usual, wrapper)
        assert "fp8" not in values or "set it to 0, 1, bf16 or int8" in str(caught.value)

    launch(main)


@thorough
def test_a_small_quota_is_left_to_the_turns(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_ARENA_LIMIT", "24M")  # in which one of the ranks finds room
    _, line = check_sums(launch, {usual: 0})
    assert "is short of shared memory" in line


@thorough
def test_the_daemons_sum_again_once_the_quota_has_room(launch, monkeypatch):
    monkeypatch.setenv("SEQSYNC_ARENA_LIMIT", "128M")

    def main():
        other = Session("other")
        if dist.get_rank() == 0:
            other.call("buffer_create", other, 104 << 20, ctypes.byref(ctypes.c_void_p()))
        dist.barrier()
        with mock.patch.object(sum_queue, "_FIRST_PAUSE_SECONDS", 0.1):
            _, summed = compare_sums([usual])
        assert summed == [0]
        other.close()
        until(lambda: summed_share(torch.float32) == 1, "the daemon to sum again")

    launch(main)


@prerelease
def test_all_types_between_nodes(ranks, tmp_path):
    def main():
        gloo(tmp_path)
        compare_sums([usual])
        for dtype in torch.float16, torch.bfloat16, torch.float32, torch.float64:
            assert summed_share(dtype) == 1

    ranks(main, nodes=2, workers=4)


@thorough
def test_gloo_completes_a_sum_whose_job_fails(launch):
    def main():
        lines, _ = compare_sums([usual])
        session = _run_job._run.session
        call = session.call
        calls = []

        def call_and_fail(name, *arguments):
            """Ends the job once rank 0 alone has taken the sum of the third chunk."""
            call(name, *arguments)
            calls.append(name)
            if name == "collective_wait" and calls.count(name) == 3:
                dist.barrier()
                if dist.get_rank() == 1:
                    session.fail(RuntimeError("a fault"))
                    session.check_usable()

        with mock.patch.object(session, "call", call_and_fail):
            assert 0.3 < summed_share(torch.float32) < 1
        assert summed_share(torch.float32) == 0
        return lines

    assert any("has Gloo complete a sum" in line for line in launch(main)[0])


@thorough
@pytest.mark.parametrize("last_call", [("collective_wait", 10), ("collective_wait", 11)])
def test_a_job_fails_when_one_rank_has_all_sums(launch, last_call):
    """Rank 1 misses the last chunk, or the end of the barrier from which rank 0 goes on."""

    def main():
        compare_sums([usual])
        session = _run_job._run.session
        call = session.call
        calls = []

        def call_and_fail(name, *arguments):
            call(name, *arguments)
            calls.append(name)
            if (name, calls.count(name)) == last_call:
                dist.barrier()
                if dist.get_rank() == 1:
                    session.fail(RuntimeError("a fault"))
                    session.check_usable()

        with mock.patch.object(session, "call", call_and_fail):
            assert summed_share(torch.float32) == 1
        assert summed_share(torch.float32) == 0

    launch(main)


@prerelease
@pytest.mark.parametrize("node", [0, 1])
def test_a_sum_survives_the_crash_of_a_daemon(launch, tmp_path, node):
    def crash_in_sum(service):
        session = _run_job._run.session
        call = session.call
        calls = []

        def call_and_crash(name, *arguments):
            call(name, *arguments)
            calls.append(name)
            if name == "collective_wait" and calls.count(name) == 3 and dist.get_rank() == 0:
                service.restart(node, signal.SIGKILL)

        small_chunks = mock.patch.object(daemon_sum, "_BETWEEN_NODES", daemon_sum._IN_NODE)
        with mock.patch.object(session, "call", call_and_crash), small_chunks:
            assert 0.3 < summed_share(torch.float32) < 1

    def main():
        with Service(tmp_path) as service:
            compare_sums([usual])
            crash_in_sum(service)
            until(lambda: gate._restarts, "the run to go on")
            assert summed_share(torch.float32) == 1

    launch(main)


ENDS_IN_A_SUM = """
import os, torch
from seqsync.torch._transport.daemon_sum import Pipeline

torch.distributed.init_process_group("gloo")
layers = (torch.nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True) for _ in range(2))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
for _ in range(2):
    model(torch.randn(1, 64, 16)).sum().backward()
if torch.distributed.get_rank():
    Pipeline.advance = lambda *_: os._exit(0)  # so that torchrun leaves the other rank alone
try:
    model(torch.randn(1, 8, 16)).sum().backward()
except RuntimeError:
    print("the sum has failed")
"""


@thorough
def test_no_rank_waits_for_one_that_has_ended_in_a_sum(place, torchrun):
    process = torchrun(place.script(ENDS_IN_A_SUM), SEQSYNC_SPLIT=2)
    output, log = process.communicate(timeout=DEADLINE)
    assert b"the sum has failed" in output, log


def test_the_buffer_of_a_closed_session_is_not_freed_again(ranks, tmp_path):
    """The thread of the sums may free its buffer after the script has ended the job."""

    def main():
        gloo(tmp_path)
        set_variable(2)
        run(usual, "DDP")
        job, buffer = _run_job.usable_job(2), daemon_sum.SharedBuffer()
        buffer.reserve(job, 4096)
        dist.barrier()
        with _run_job._run.session.lock:  # so the run's thread cannot notice the end first
            _run_job._run.session.close()
            with pytest.raises(seqsync.Error, match="job has ended"), _run_job.borrowed(job):
                pass
            buffer.free()

    ranks(main)
