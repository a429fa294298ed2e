"""A restart of a daemon costs a pause. The weights and logs stay those of the plain run."""

import contextlib
import functools
import os
import signal
import socket
import struct

import pytest
from support.gpus import join
from support.split import loops
from support.split.jobs import Job, compare
from support.split.restarts import (
    HABITS,
    Service,
    crashing,
    meet,
    with_random_restarts,
)
from support.split.variable import set_variable
from support.versions import needs

import seqsync
from seqsync import _run_job
from seqsync._holds import gate

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


@prerelease
@pytest.mark.parametrize("workers", [2, 4])
def test_restarts_at_random_times(launch, tmp_path, workers):
    launch(with_random_restarts, tmp_path, 2, [("DDP", x) for x in HABITS], workers=workers)


@prerelease
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_restarts_with_sharded_weights(launch, tmp_path, with_deepspeed):
    habits = loops.accumulation, loops.gather_in_some_steps
    cases = [(wrapper, x) for wrapper in ("FSDP1", "FSDP2", "ZeRO-3") for x in habits]
    launch(with_random_restarts, tmp_path, 2, cases, workers=4)


@prerelease
def test_restarts_on_gpus(gpus, tmp_path):
    gpus(with_random_restarts, tmp_path, 2, [("DDP", x) for x in HABITS[:4]], "cuda")


def with_crashes(folder, device="cpu"):
    if device == "cuda":
        join(folder)
    with Service(folder) as service:
        crash = functools.partial(service.restart, number=signal.SIGKILL)
        compare(2, [("DDP", crashing(crash))], device)
        assert gate._restarts == 5


@pytest.mark.daemon_route
@pytest.mark.oldest
def test_crashes_between_calls(launch, tmp_path):
    launch(with_crashes, tmp_path)


@prerelease
def test_crashes_on_gpus(gpus, tmp_path):
    gpus(with_crashes, tmp_path, "cuda")


def kill_private_daemon(_=None):
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(_run_job._run.session._options.socket_path)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        os.kill(struct.unpack("3i", credentials)[0], signal.SIGKILL)
        with contextlib.suppress(ConnectionError):
            connection.recv(1)  # until it has died


def stop_inside_a_turn(stop):
    """Returns this rank's error. Rank 0 has the first turn, and stops the daemon in it."""
    job = Job("DDP")
    model = job.wrap()
    with pytest.raises(seqsync.Error) as raised:
        y = model(job.batch(80 - job.rank))
        stop()
        y.mean().backward()
    return str(raised.value)


def with_a_private_daemon(folder):
    del os.environ["SEQSYNC_SOCKET"]
    os.environ["TMPDIR"] = str(folder)
    compare(2, [("DDP", crashing(kill_private_daemon))])
    return stop_inside_a_turn(kill_private_daemon)


@prerelease
def test_a_private_daemon_is_started_again(launch, place):
    for text in launch(with_a_private_daemon, place.folder):
        assert f"leaves its log in {place.folder}/seqsync-" in text and "journalctl" not in text
        assert "resume from your last checkpoint" in text


def with_a_long_turn(folder):
    set_variable(2)
    with Service(folder, "--set", "timeouts.drain=300ms") as service:
        return stop_inside_a_turn(lambda: service.stop(0))


@thorough
def test_a_daemon_waits_within_its_bound(launch, tmp_path):
    assert "[timeouts] drain" in launch(with_a_long_turn, tmp_path)[0]


def without_a_new_daemon(folder):
    set_variable(2)
    _run_job._SERVICE_SECONDS = 2
    job = Job("DDP")
    model = job.wrap()
    with Service(folder) as service:
        model(job.batch()).mean().backward()
        if job.rank == 0:
            service.stop(1)
        meet()
        with pytest.raises(seqsync.Error, match="shut.*has not formed again within 2 s"):
            model(job.batch())


@thorough
def test_the_ranks_wait_within_their_bound(launch, tmp_path):
    launch(without_a_new_daemon, tmp_path)
