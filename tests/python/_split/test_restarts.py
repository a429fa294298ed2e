"""A restart of a daemon costs a pause. The weights and logs stay those of the plain run."""

import contextlib
import functools
import os
import random
import signal
import socket
import struct
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist
from gpu.test_turns_in_call import join
from launch_support import DEADLINE, until
from turns.support import launch as launch
from turns.support import set_variable
from turns.support import with_deepspeed as with_deepspeed
from versions import needs

import seqsync
from _split import loops, short
from _split.support import Job, compare, error
from seqsync import _run_job
from seqsync._holds import gate
from seqsync._launching import supervisor
from seqsync._launching.launch import is_listening
from seqsync._library import NATIVE

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough


class Service:
    """Two daemons, which rank 0 starts and stops. Each has half of the ranks."""

    def __init__(self, folder, *options):
        self.folder = folder
        self.options = options
        self.daemons = {}
        self.stack = contextlib.ExitStack()

    def __enter__(self):
        if dist.get_rank() == 0:
            self.ports = [supervisor.reserve_ports("127.0.0.1", self.stack) for _ in range(2)]
            self.start(0)
            self.start(1)
        os.environ["SEQSYNC_SOCKET"] = self.socket(2 * dist.get_rank() // dist.get_world_size())
        meet()
        return self

    def __exit__(self, kind, *_):
        if kind is None:
            meet()
        self.stack.close()

    def socket(self, node):
        return f"{self.folder}/{node}/seqsync.sock"

    def start(self, node):
        home = self.folder / str(node)
        home.mkdir(exist_ok=True)
        text = f"[node]\nname = n{node}\nruntime-dir = {home}\nstate-dir = {home}\n[peers]\n"
        text += "".join(f"member = n{i} tcp://127.0.0.1:{x}\n" for i, x in enumerate(self.ports))
        (home / "conf").write_text(text)
        command = [NATIVE / "bin" / "seqsyncd", "-c", home / "conf", "--exit-with-fd", "0"]
        daemon = subprocess.Popen([*command, *self.options], stdin=subprocess.PIPE)
        self.daemons[node] = self.stack.enter_context(daemon)
        until(lambda: is_listening(self.socket(node)), "the daemon")

    def stop(self, node, number=signal.SIGTERM):
        self.daemons[node].send_signal(number)
        self.daemons[node].wait(DEADLINE)

    def restart(self, node, number=signal.SIGTERM):
        self.stop(node, number)
        self.start(node)


def meet():
    dist.all_gather_object([None] * dist.get_world_size(), None)


def is_split_rank_0():
    return os.environ.get("SEQSYNC_SPLIT") and dist.get_rank() == 0


def restart_at_random(service, stop):
    draws = random.Random(0)
    while not stop.wait(draws.uniform(0, 0.3)):
        if _run_job._run and dist.get_rank() == 0:
            before = gate._restarts
            service.restart(draws.randrange(2))
            until(lambda before=before: gate._restarts > before, "the run to go on")


def with_random_restarts(folder, size, cases, device="cpu"):
    if device == "cuda":
        join(folder)
    stop = threading.Event()
    with Service(folder) as service, ThreadPoolExecutor(1) as pool:
        restarting = pool.submit(restart_at_random, service, stop)
        try:
            compare(size, cases, device)
        finally:
            stop.set()
        restarting.result()
        assert gate._restarts or dist.get_rank()


HABITS = (
    loops.no_sync,
    loops.several_calls,
    loops.gan,
    loops.gather_in_some_steps,
    loops.teacher_and_average,
    loops.validation_on_rank_0,
    loops.language_model,
    *short.LOOPS[:3],
)


@thorough
@pytest.mark.parametrize("workers", [2, 4])
def test_restarts_at_random_times(launch, tmp_path, workers):
    launch(with_random_restarts, tmp_path, 2, [("DDP", x) for x in HABITS], workers=workers)


@thorough
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_restarts_with_sharded_weights(launch, tmp_path, with_deepspeed):
    habits = loops.accumulation, loops.gather_in_some_steps
    cases = [(wrapper, x) for wrapper in ("FSDP1", "FSDP2", "ZeRO-3") for x in habits]
    launch(with_random_restarts, tmp_path, 2, cases, workers=4)


@thorough
def test_restarts_on_gpus(gpus, tmp_path):
    gpus(with_random_restarts, tmp_path, 2, [("DDP", x) for x in HABITS[:4]], "cuda")


def crashing(crash):
    """The other ranks wait in a barrier, in their next call, or in a replay's backward pass."""

    def loop(job):
        model = job.wrap()
        for step in range(7):
            x = job.batch()
            meet()
            if step in (1, 2, 3, 4) and is_split_rank_0():
                crash(step % 2)
            if step < 3:
                meet()
            loss = job.gathered(error(model(x), x), step == 5).cpu()
            if step == 5 and is_split_rank_0():
                crash(0)
            job.backward(loss, model)
            job.step(model)

    return loop


def with_crashes(folder, device="cpu"):
    if device == "cuda":
        join(folder)
    with Service(folder) as service:
        crash = functools.partial(service.restart, number=signal.SIGKILL)
        compare(2, [("DDP", crashing(crash))], device)
        assert gate._restarts == 5


@pytest.mark.oldest
def test_crashes_between_calls(launch, tmp_path):
    launch(with_crashes, tmp_path)


@thorough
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


@thorough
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
