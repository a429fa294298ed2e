"""Errors about a daemon or a lost rank name the host, and give only advice that fits."""

import os
import signal
import socket
from pathlib import Path

import pytest
from support.processes import SEQCTL, finish, line

from seqsync._launching.supervisor import node_names

HOST = socket.gethostname()
WAITS = """
    session = Session("a", store=Files())
    say(total(session))
    sys.stdin.read()
    large_total(session)
"""


def test_seqctl_names_its_host(place):
    command = place.start(SEQCTL, "--admin", place.folder / "missing", "jobs")
    assert f"missing on {HOST} (UNREACHABLE)" in finish(command, os.EX_UNAVAILABLE)[1]


def test_a_rank_names_the_host_of_its_lost_daemon(place):
    (rank,) = place.ranks(WAITS, [0])
    assert line(rank) == "1"
    (daemon,) = place.processes("seqsyncd")
    os.kill(daemon, signal.SIGKILL)
    place.wait_for_end("supervisor")
    _, text = finish(rank, 1)
    assert f"seqsync.sock on {HOST} " in text and f"the daemon has ended on {HOST}" in text


def test_private_daemons_name_the_host_of_a_lost_rank(place):
    first, second = place.ranks(WAITS, [0, 1])
    assert line(first) == line(second) == "2"
    second.kill()
    second.wait()
    assert f"rank 1 on node-1.{HOST.partition('.')[0][:56]} was lost" in finish(first, 1)[1]


def test_any_host_gives_a_valid_name():
    nodes = [{"host": host} for host in ("gpu7.example.org", "(é x)", "h" * 64)]
    assert node_names(nodes) == ["node-0.gpu7", "node-1.---x-", "node-2." + "h" * 56]


@pytest.mark.slow
@pytest.mark.prerelease
def test_a_killed_rank_draws_no_advice_about_training_calls(place):
    script = f"""
        sys.path.append({str(Path(__file__).parents[1])!r})
        import torch.distributed as dist
        from support.split.jobs import Job, error
        from support.split.variable import set_variable
        dist.init_process_group("gloo", f"file://{{HERE}}/store", rank=RANK, world_size=2)
        set_variable(2)
        job = Job("DDP", "cpu")
        model = job.wrap()
        with model.no_sync():
            for _ in range(3):
                error(model(job.batch()), 1).backward()
            dist.barrier()
            say("trained")
            sys.stdin.read()
            model(job.batch())
    """
    first, second = place.ranks(script, [0, 0])
    assert line(first) == line(second) == "trained"
    second.kill()
    finish(second, -signal.SIGKILL)
    _, text = finish(first, 1)
    assert "WORKER_LOST: rank 1 on node-0." in text and "training calls" not in text
