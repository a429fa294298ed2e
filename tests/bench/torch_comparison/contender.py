"""Worker processes that stay idle between the steps that they are asked for."""

import contextlib
import itertools
import os
import socket
import subprocess
import sys
import tempfile
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import NamedTuple

import numpy

from seqsync import _library

DEADLINE_SECONDS = 600

_ports = itertools.count(29500)  # inside network namespaces of our own


class Step(NamedTuple):
    seconds: float  # of the slowest rank
    shared_bytes: tuple[int, ...]  # of each rank
    gradients: list[numpy.ndarray]  # likewise

    def check(self, name, expected, tolerance=1e-4, reference="one process"):
        """Every rank has the gradients of the step `expected`."""
        wanted = expected.gradients[0]
        error = numpy.max([numpy.abs(x - wanted).max() for x in self.gradients])
        if not error <= tolerance * numpy.abs(wanted).max():
            sys.exit(f"error: a gradient of {name} differs from that of {reference} by {error:g}")


def _launches(name, workers, hosts):
    """The command before the worker's, and the variables, of each process to start."""
    if hosts:
        shared = {"MASTER_ADDR": hosts.address(0), "MASTER_PORT": str(next(_ports))}
        shared |= {"WORLD_SIZE": str(workers), "GLOO_SOCKET_IFNAME": "eth0", "LOCAL_RANK": "0"}
        return [
            (["ip", "netns", "exec", host, sys.executable], shared | {"RANK": str(rank)})
            for rank, host in enumerate(hosts.names)
        ]
    if name in ("seqsync", "elastic", "separate"):
        launcher = [_library.NATIVE / "bin" / "seqctl", "run", "-q", "-w", workers, "--"]
        return [([*launcher, sys.executable], {})]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", workers]
    return [([sys.executable, *torchrun * (name != "one")], {})]


class Contender:
    """With `hosts`, each of them has one worker."""

    def __init__(
        self, stack, name, workers=2, threads=1, env=(), hosts=None, model="Llama", layers=2
    ):
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(address := os.path.join(folder, "driver"))
        listener.listen()
        worker = [Path(__file__).with_name("worker.py"), address, name, threads, model, layers]
        environment = {**os.environ, "OMP_NUM_THREADS": str(threads), "DS_ACCELERATOR": "cpu"}
        self.processes, self.ranks = [], []
        stack.callback(self.close)
        for launcher, variables in _launches(name, workers, hosts):
            command, variables = map(str, launcher + worker), environment | variables | dict(env)
            process = subprocess.Popen([*command], env=variables, stdout=subprocess.DEVNULL)
            self.processes.append(process)
        for _ in range(DEADLINE_SECONDS):
            if wait([listener], 1):
                self.ranks.append(Connection(listener.accept()[0].detach()))
            if len(self.ranks) == workers or any(x.poll() is not None for x in self.processes):
                break
        if len(self.ranks) < workers:
            sys.exit(f"error: the workers of {name} have not started")
        self.pids = self._answers()

    def close(self):
        with contextlib.suppress(OSError):
            self._send(None)
        for process in self.processes:
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                process.terminate()

    def _send(self, request):
        for rank in self.ranks:
            rank.send(request)

    def _answers(self):
        if not all(rank.poll(DEADLINE_SECONDS) for rank in self.ranks):
            sys.exit(f"error: a step took more than {DEADLINE_SECONDS} s")
        return [rank.recv() for rank in self.ranks]

    def step(self, lengths, bf16=False, meanwhile=None):
        self._send((lengths, bf16))
        while meanwhile and not wait(self.ranks, 0.002):
            meanwhile()
        seconds, shared = zip(*self._answers(), strict=True)
        self._send(True)
        return Step(max(seconds), shared, self._answers())
