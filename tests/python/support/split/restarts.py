"""Restarts and crashes daemons while a loop runs."""

import contextlib
import os
import random
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import torch.distributed as dist

from seqsync import _run_job
from seqsync._holds import gate
from seqsync._launching import supervisor
from seqsync._launching.launch import is_listening
from seqsync._library import NATIVE
from support.gpus import join
from support.processes import DEADLINE, until
from support.split import loops, short
from support.split.jobs import compare, error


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
            result = compare(size, cases, device)
        finally:
            stop.set()
        restarting.result()
        assert gate._restarts or dist.get_rank()
    return result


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
