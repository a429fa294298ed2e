"""How NCCL's communicators end, and how their threads behave beside a CUDA graph's capture."""

import os
import threading
from datetime import timedelta

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import process_group
from support.versions import needs
from torch import nn

from seqsync import _session
from seqsync._launching import rendezvous
from seqsync.torch import Context, rank
from seqsync.torch._internals import compat
from seqsync.torch._transport import communicator, watch

SECONDS = 20
NO_LAG = mock_gpu.settings(lag=0)


def connected():
    """Returns the communicators, after a collective."""
    watch.POLL_SECONDS = 0.01
    context = Context(nn.Linear(2, 2).cuda())
    context.runtime.group.sum(torch.ones(1, device="cuda")).item()
    (links,) = communicator._open.values()
    return links


def store_in(folder):
    store = dist.FileStore(str(folder / "events"), -1)
    store.set_timeout(timedelta(seconds=SECONDS))
    return store


def in_background(function):
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def aborting(folder):
    """Rank 0 has a collective on each of two communicators, and rank 1 joins neither."""
    store = store_in(folder)
    links = connected()
    both = links.whole, links.of(links.ranks, "buckets")
    operands = [torch.ones(1, device="cuda") for _ in both]
    torch.cuda.synchronize()
    if rank() == 1:
        store.wait(["aborted"])
        return
    for each, x in zip(both, operands, strict=True):
        each.start("allreduce", [x], dist.AllreduceOptions())
    thread = in_background(communicator.abort_all)
    thread.join(SECONDS)
    assert not thread.is_alive(), "one abort waits for the kernel of the other communicator"
    torch.cuda.synchronize()
    store.set("aborted", "")


@pytest.mark.oldest
def test_no_abort_waits_for_another_communicator(gpus, tmp_path):
    gpus(aborting, tmp_path)


def nonblocking_communicators(folder, has_helpers):
    if has_helpers:
        rendezvous.store_of_helpers = store_in(folder)
    links = connected()
    sent = torch.full([4], rank(), dtype=torch.uint8, device="cuda")
    received = torch.empty_like(sent)
    links.whole.start_transfers({1 - rank(): sent}, {1 - rank(): received})()
    assert received.tolist() == [1 - rank()] * 4
    return mock_gpu.counters()["nonblocking_communicators"]


@needs("torch", "2.8", "non-blocking communicators")
@pytest.mark.parametrize("has_helpers", [False, True])
def test_only_communicators_that_may_be_aborted_do_not_block(gpus, tmp_path, has_helpers):
    assert gpus(nonblocking_communicators, tmp_path, has_helpers, env=NO_LAG) == [has_helpers] * 2


def exiting_alone(folder):
    """Rank 1 stays in its script until rank 0 has left."""
    store = store_in(folder)
    connected()
    if rank() == 0:
        _session._at_exit()
        assert not communicator._backends
        store.set("left", "")
    store.wait(["left"])


@pytest.mark.oldest
def test_no_exit_waits_for_a_rank_that_does_not_close(gpus, tmp_path):
    gpus(exiting_alone, tmp_path)


def text_of_a_freed_backend(folder):
    device = torch.device("cuda", torch.cuda.current_device())
    backend = compat.nccl_group(store_in(folder), 0, 1, timedelta(seconds=SECONDS), device)
    backend.allreduce([torch.ones(1, device=device)]).wait()
    torch.cuda.synchronize()
    with open(folder / "log", "w") as log:
        os.dup2(log.fileno(), 2)
    compat.abort(backend)
    del backend
    return (folder / "log").read_text()


def test_pytorch_sees_no_leak_at_the_exit(gpus, tmp_path):
    assert gpus(text_of_a_freed_backend, tmp_path, workers=1) == [""]


def exiting_before_a_slow_gpu(folder):
    """The last collective ends on rank 1 only after the watches have met many times."""
    store = store_in(folder)
    links = connected()
    meet = links.watch._meet
    meetings = []

    def counting(*arguments):
        meetings.append(meet(*arguments))
        if rank() == 1 and len(meetings) == 20:
            store.set("slow", "")

    links.watch._meet = counting
    wait = links.whole.start("allreduce", [torch.ones(1, device="cuda")], dist.AllreduceOptions())
    if rank() == 1:
        store.wait(["slow"])
    wait()
    if rank() == 0:
        _session._at_exit()
        assert store.check(["slow"]), "rank 0 has aborted a communicator that rank 1 still needs"
        store.set("left", "")
    store.wait(["left"])


def test_an_exit_waits_until_its_collectives_have_ended_on_all_gpus(gpus, tmp_path):
    gpus(exiting_before_a_slow_gpu, tmp_path, env=NO_LAG)


def closing_in_turn(folder):
    store = store_in(folder)
    process_group("nccl", folder)
    dist.all_reduce(torch.ones(1, device="cuda"))
    torch.cuda.synchronize()
    if os.environ["RANK"] == "1":
        store.wait(["tried"])
    thread = in_background(dist.destroy_process_group)
    thread.join(0.5)
    has_waited = thread.is_alive()
    store.set("tried", "")
    thread.join(SECONDS)
    assert not thread.is_alive()
    if os.environ["RANK"] == "0" and torch.cuda.nccl.version() >= (2, 31):
        assert has_waited


@pytest.mark.needs_mock("their NCCL")
def test_the_mock_closes_a_communicator_only_with_all_ranks_of_the_node(gpus, tmp_path):
    gpus(closing_in_turn, tmp_path)


def capturing():
    links = connected()
    has_asked = threading.Event()
    has_passed = watch.has_passed

    def noting(event):
        result = has_passed(event)
        if event is not None:
            has_asked.set()
        return result

    watch.has_passed = noting
    links.whole.start("allreduce", [torch.ones(1, device="cuda")], dist.AllreduceOptions())()
    with mock_gpu.capturing():
        has_asked.clear()
        assert has_asked.wait(SECONDS)
    with mock_gpu.planted_faults() as findings, mock_gpu.capturing():
        torch.cuda.current_stream().record_event().query()
    assert len(findings) == 1 and "voids the capture" in findings[0], findings


def test_the_watch_leaves_the_capture_of_a_graph_intact(gpus):
    gpus(capturing, env=mock_gpu.settings(lag=SECONDS))  # so the watch keeps asking
